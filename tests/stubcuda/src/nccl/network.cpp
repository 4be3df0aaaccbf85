// The faults of the network between the nodes, and NCCL's last warning.
//
// machine.py describes each *cut* in a file of the directory `cuts`. A cut lasts until that file is removed, so it also
// hits new communicators.
//
// Rules:
// 1. A work request whose retries have run out gives ncclRemoteError, and a warning with the peer's address and the
//    local adapter (transport/net_ib/p2p.cc, ncclIbTest). The connection stays broken after the network's repair.
// 2. NCCL keeps its last warning for the whole process, whatever NCCL_DEBUG is, and never clears it (debug.cc,
//    ncclLastError; init.cc, ncclGetLastError).
// 3. NCCL lists its ports once per process, and skips the inactive ones without a warning (transport/net_ib/init.cc).
//    Nodes may have unequal numbers of ports (NCCL_IGNORE_NET_MISMATCH). Without any, it uses sockets (plugin/net.cc).
// 4. aws-ofi-nccl, the plugin for EFA and Slingshot, has another warning, which names no socket (nccl_ofi_rdma.cpp).
// Assumption: a collective runs on one ring in the order of the ranks, and needs every port that its ranks have listed.
// It stalls on all ranks if a cut crosses that ring. Which end of the cut gets the error varies, so the test chooses.
// Assumption: a rank that uses sockets cannot reach one that uses InfiniBand.
// Gap: the error comes at once, and not after NCCL_IB_TIMEOUT. Connecting works in spite of a cut.
#include <fcntl.h>
#include <sys/file.h>
#include <unistd.h>

#include <cstdio>
#include <filesystem>
#include <fstream>
#include <mutex>
#include <random>

#include "communicator.h"

namespace stub {
namespace {

constexpr char WHOLE_FABRIC[] = "*";
constexpr int ACTIVE = 4;

struct Cut {
  std::string node;     // the node that it cuts off, or WHOLE_FABRIC
  std::string reports;  // "sender", "receiver", "both", "turns" or "none"
  int adapter;          // or -1 for that of each rank's own GPU
  long ended_ns;        // unless it is 0, the cut has hit only the communicators that existed at this time
};

// A connection between two ranks.
struct Edge {
  int from;
  int to;
};

std::mutex warning_mutex;
char last_warning[1024];

std::vector<Cut> cuts_of(ncclComm_t comm) {
  std::vector<Cut> cuts;
  if (!machine_has_fault("cuts")) {
    return cuts;
  }
  std::error_code ignored;
  for (const auto& entry : std::filesystem::directory_iterator(machine_file("cuts"), ignored)) {
    Cut cut;
    std::ifstream file(entry.path());
    if (!(file >> cut.node >> cut.reports >> cut.adapter >> cut.ended_ns)) {
      continue;  // it has just been repaired
    }
    if (cut.ended_ns == 0 || comm->created_ns < cut.ended_ns) {
      cuts.push_back(cut);
    }
  }
  return cuts;
}

std::string node_of(ncclComm_t comm, int rank) {
  return comm->shared->members[rank].node;
}

// Returns the connections between nodes that the transfer needs. A message counts in both directions, because its
// receiver also sends (transport/net_ib/p2p.cc, ncclIbPostFifo).
std::vector<Edge> edges_of(const Transfer& transfer) {
  ncclComm_t comm = transfer.comm;
  std::vector<Edge> edges;
  if (transfer.channel == POINT_TO_POINT) {
    edges = {{comm->rank, transfer.peer}, {transfer.peer, comm->rank}};
  } else {
    for (int rank = 0; rank < comm->size; rank++) {
      edges.push_back({rank, (rank + 1) % comm->size});
    }
  }
  std::erase_if(edges, [&](Edge edge) { return node_of(comm, edge.from) == node_of(comm, edge.to); });
  return edges;
}

// Returns whether the connection does without the port that the cut has hit.
bool avoids_port(ncclComm_t comm, const Cut& cut, Edge edge) {
  unsigned own_ports = comm->shared->members[edge.to].ports;
  unsigned peer_ports = comm->shared->members[edge.from].ports;
  if (cut.adapter < 0 || (own_ports & (1u << cut.adapter))) {
    return false;
  }
  return own_ports != 0 || peer_ports == 0;
}

unsigned active_ports() {
  unsigned ports = 0;
  for (int adapter = 0; adapter < gpus_per_node(); adapter++) {
    std::string directory = "nodes/" + node_name() + "/sys/class/infiniband/mlx5_" + std::to_string(adapter);
    int state = 0;
    std::ifstream(machine_file(directory + "/ports/1/state")) >> state;
    if (state == ACTIVE) {
      ports |= 1u << adapter;
    }
  }
  return ports;
}

// Returns the number of the current turn, from 1. A communicator that was created after the turn's start begins the
// next one, so that all ranks and communicators of one restart agree.
long turn_of(ncclComm_t comm) {
  struct {
    long number = 0;
    long began_ns = 0;
  } turn;
  int file = open(machine_file("turn").c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  flock(file, LOCK_EX);
  if (pread(file, &turn, sizeof turn, 0) < 0 || comm->created_ns > turn.began_ns) {
    turn.number++;
    turn.began_ns = std::chrono::nanoseconds(Clock::now().time_since_epoch()).count();
    if (pwrite(file, &turn, sizeof turn, 0) < 0) {
      perror("stubcuda: cannot record a turn");
    }
  }
  flock(file, LOCK_UN);  // a child that was forked meanwhile would keep the lock
  close(file);
  return turn.number;
}

void report_if_chosen(ncclComm_t comm, const Cut& cut, Edge edge) {
  std::string reports = cut.reports;
  if (reports == "turns") {
    reports = turn_of(comm) % 2 ? "sender" : "receiver";
  }
  if (comm->rank == edge.from && (reports == "sender" || reports == "both")) {
    report_lost_packets(comm, edge.to, cut.adapter);
  }
  if (comm->rank == edge.to && (reports == "receiver" || reports == "both")) {
    report_lost_packets(comm, edge.from, cut.adapter);
  }
}

// Returns an address with a port, as misc/socket.cc, ncclSocketToString does. Each connection has another port.
std::string socket_of(ncclComm_t comm, int rank) {
  std::string address = "192.0.2.1";  // for a node that machine.py has not connected
  if (comm->shared) {
    std::ifstream(machine_file("nodes/" + node_of(comm, rank) + "/address")) >> address;
  }
  return address + "<" + std::to_string(32768 + std::random_device()() % 28000) + ">";
}

}  // namespace

unsigned listed_ports() {
  static const unsigned ports = active_ports();
  return ports;
}

bool meets_cut(const Transfer& transfer) {
  ncclComm_t comm = transfer.comm;
  if (comm->has_met_cut) {
    return true;
  }
  for (const Cut& cut : cuts_of(comm)) {
    for (Edge edge : edges_of(transfer)) {
      bool is_crossed = cut.node == WHOLE_FABRIC || cut.node == node_of(comm, edge.to);
      if (is_crossed && !avoids_port(comm, cut, edge)) {
        comm->has_met_cut = true;
        report_if_chosen(comm, cut, edge);
      }
    }
  }
  return comm->has_met_cut;
}

void report_lost_packets(ncclComm_t comm, int peer, int adapter) {
  if (comm->network_result != ncclSuccess) {
    return;
  }
  std::string socket = socket_of(comm, peer);
  std::lock_guard lock(warning_mutex);
  if (machine_has_fault("libfabric")) {
    snprintf(last_warning, sizeof last_warning,
             "NET/OFI Request %p completed with error. RC: 113. Error: 2 (UNDELIVERABLE). Completed length: 0",
             static_cast<void*>(comm));
  } else {
    snprintf(last_warning, sizeof last_warning,
             "NET/IB: Got completion from peer %s with status=IBV_WC_RETRY_EXC_ERR(12) opcode=IBV_WC_SEND(0) "
             "vendor_err=129  hca mlx5_%d",
             socket.c_str(), adapter < 0 ? comm->gpu : adapter);
  }
  comm->network_result = ncclRemoteError;
}

API const char* ncclGetLastError(ncclComm_t /*comm*/) {
  return last_warning;
}

}  // namespace stub
