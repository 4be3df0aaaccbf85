// Moves bytes through the rings of a communicator, and decides what happens to a transfer that cannot go on.
//
// Rules:
// 1. A kernel polls for its peers' data and for its own communicator's abort flag. It has no timeout, and does not
//    notice a peer's death (device/prims_simple.h, waitPeer; device/primitives.h, checkAbort).
// 2. After an abort, a kernel skips its copies and ends without an error. Its output is undefined, and the work behind
//    it on the stream runs (device/prims_simple.h, genericOp). The stub writes garbage, so that a test notices its use.
// 3. Such a kernel still goes through its steps, so its peers may finish too, with wrong data (the same function).
//    Whether they do depends on the ring, so the stub does it only with the fault `abort_releases_peers`.
// 4. Over a network, a connection that the peer has closed gives ncclRemoteError (misc/socket.cc, socketProgress). The
//    host has to ask for it (init.cc, ncclCommGetAsyncError), and the kernel keeps waiting.
// 5. A wait on the host ends with ncclInternalError after an abort (bootstrap.cc, checkAbort).
#include <unistd.h>

#include <algorithm>
#include <cstring>

#include "communicator.h"

namespace stub {
namespace {

constexpr int GARBAGE = 0x5a;

Ring& ring_of(const Transfer& transfer) {
  int size = transfer.comm->size;
  int sender = transfer.comm->rank;
  int receiver = transfer.peer;
  if (transfer.direction == Direction::RECEIVE) {
    std::swap(sender, receiver);
  }
  return transfer.comm->shared->rings[(transfer.channel * size + sender) * size + receiver];
}

bool is_in_kernel(const Transfer& transfer) {
  return transfer.channel == COLLECTIVE || transfer.channel == POINT_TO_POINT;
}

// These two move one contiguous piece, and return its size.
size_t write_piece(Ring& ring, const char* data, size_t wanted_bytes) {
  size_t position = ring.written_count % Ring::CAPACITY;
  size_t free_bytes = Ring::CAPACITY - (ring.written_count - ring.read_count);
  size_t bytes = std::min({wanted_bytes, free_bytes, Ring::CAPACITY - position});
  memcpy(ring.bytes + position, data, bytes);
  ring.written_count += bytes;
  return bytes;
}

size_t read_piece(Ring& ring, char* data, size_t wanted_bytes) {
  size_t position = ring.read_count % Ring::CAPACITY;
  size_t filled_bytes = ring.written_count - ring.read_count;
  size_t bytes = std::min({wanted_bytes, filled_bytes, Ring::CAPACITY - position});
  memcpy(data, ring.bytes + position, bytes);
  ring.read_count += bytes;
  return bytes;
}

void move_bytes(Transfer& transfer) {
  while (transfer.remaining_bytes > 0) {
    size_t bytes;
    if (transfer.direction == Direction::SEND) {
      bytes = write_piece(ring_of(transfer), transfer.data, transfer.remaining_bytes);
    } else {
      bytes = read_piece(ring_of(transfer), transfer.data, transfer.remaining_bytes);
    }
    if (bytes == 0) {
      return;
    }
    transfer.data += bytes;
    transfer.remaining_bytes -= bytes;
    if (is_in_kernel(transfer)) {
      note_progress();
    }
  }
}

// In NCCL's rings, the data of a collective passes through other ranks, so any of them can release it.
bool is_released_by_peer(const Transfer& transfer) {
  if (!is_in_kernel(transfer) || !machine_has_fault("abort-releases-peers")) {
    return false;
  }
  const Member* members = transfer.comm->shared->members;
  if (transfer.channel == POINT_TO_POINT) {
    return members[transfer.peer].has_abandoned_kernel;
  }
  return std::any_of(members, members + transfer.comm->size,
                     [](const Member& member) { return member.has_abandoned_kernel.load(); });
}

void abandon(Transfer& transfer) {
  if (transfer.direction == Direction::RECEIVE) {
    fill_with_garbage(transfer.data, transfer.remaining_bytes);
  }
  transfer.remaining_bytes = 0;
  if (is_in_kernel(transfer)) {
    transfer.comm->shared->members[transfer.comm->rank].has_abandoned_kernel = true;
  }
}

// Returns whether the transfer has ended.
bool advance_one(Transfer& transfer) {
  ncclComm_t comm = transfer.comm;
  // The peer is examined first, so that the data that it sent before it left is still received.
  bool is_closed = is_in_kernel(transfer) && comm->is_over_network && has_left(comm->shared->members[transfer.peer]);
  bool is_cut_off = is_in_kernel(transfer) && is_network_down(comm);
  bool is_stalled = is_cut_off || (is_in_kernel(transfer) && meets_cut(transfer));
  if (!is_stalled) {
    move_bytes(transfer);
  }
  if (transfer.remaining_bytes == 0) {
    return true;
  }
  if (is_aborted(comm) || is_released_by_peer(transfer)) {
    abandon(transfer);
    return true;
  }
  if (is_cut_off) {
    report_lost_packets(comm, transfer.channel == POINT_TO_POINT ? transfer.peer : (comm->rank + 1) % comm->size);
  } else if (is_closed) {
    comm->network_result = ncclRemoteError;
  }
  return false;
}

}  // namespace

size_t shared_state_bytes(int size) {
  return sizeof(SharedState) + CHANNEL_COUNT * size * size * sizeof(Ring);
}

bool is_aborted(ncclComm_t comm) {
  ncclComm_t parent = comm->splitting_from;
  return comm->abort_flag || (parent && parent->abort_flag);
}

bool is_network_down(ncclComm_t comm) {
  return comm->created_ns < network_down_since_ns();
}

// A zombie has no link to its program, so it counts as dead.
bool has_left(const Member& member) {
  std::string program = "/proc/" + std::to_string(member.pid) + "/exe";
  return member.has_aborted || (access(program.c_str(), F_OK) != 0 && errno == ENOENT);
}

void fill_with_garbage(char* data, size_t bytes) {
  memset(data, GARBAGE, bytes);
}

// Transfers in the same direction on the same ring keep their order.
bool advance(std::vector<Transfer>& transfers) {
  std::set<std::pair<Ring*, Direction>> busy_ends;
  for (Transfer& transfer : transfers) {
    std::pair ring_end(&ring_of(transfer), transfer.direction);
    if (transfer.remaining_bytes == 0 || busy_ends.contains(ring_end)) {
      continue;
    }
    if (!advance_one(transfer)) {
      busy_ends.insert(ring_end);
    }
  }
  return busy_ends.empty();
}

void complete_on_host(std::vector<Transfer> transfers) {
  wait_until([&] { return advance(transfers); });
  for (const Transfer& transfer : transfers) {
    if (is_aborted(transfer.comm)) {
      throw NcclError{ncclInternalError};
    }
  }
}

void gather_on_host(ncclComm_t comm, const void* mine, void* all, size_t bytes) {
  std::vector<Transfer> transfers;
  for (int peer = 0; peer < comm->size; peer++) {
    transfers.push_back({comm, BOOTSTRAP, Direction::SEND, peer, host_address(mine), bytes});
    transfers.push_back({comm, BOOTSTRAP, Direction::RECEIVE, peer, host_address(all) + peer * bytes, bytes});
  }
  complete_on_host(transfers);
}

}  // namespace stub
