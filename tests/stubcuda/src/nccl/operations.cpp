// Collectives and messages: their checks, and who sends what to whom.
#include <cstring>

#include "communicator.h"

namespace stub {
namespace {

// Rule: a revoked communicator takes no operations (enqueue.cc, ncclEnqueueCheck).
// Rule: the root or peer must be one of the ranks (misc/argcheck.cc, ArgsCheck). A communicator whose initialisation
// still waits in an open group has none, so every operation on it fails.
void check_operation(const Operation& operation, int root_or_peer) {
  ncclComm_t comm = operation.comm;
  check_not_freed(comm);
  if (comm->is_revoked) {
    throw NcclError{ncclInvalidUsage};
  }
  check_ready(comm);
  if (!comm->is_initialised || root_or_peer < 0 || root_or_peer >= comm->size) {
    throw NcclError{ncclInvalidArgument};
  }
  if (operation.reduction && !can_reduce(operation.type)) {
    throw NcclError{ncclInvalidArgument};
  }
}

// Gap: a single rank uses no network. The fault `network_down` stalls it all the same, so that a test can get a stuck
// collective with one process.
Task single_rank_copy(const Operation& operation) {
  return [operation] {
    char* output = host_address(operation.output);
    const char* input = host_address(operation.input);
    size_t bytes = operation.count * bytes_of(operation.type);
    if (is_network_down(operation.comm)) {
      if (!is_aborted(operation.comm)) {
        report_lost_packets(operation.comm, 0);
        return false;
      }
      fill_with_garbage(output, bytes);
    } else if (operation.factor) {
      multiply(output, input, operation.count, operation.type, *operation.factor);
    } else {
      memmove(output, input, bytes);
    }
    return true;
  };
}

// Rules (enqueue.cc, taskAppend): an empty collective is dropped. With a single rank, a collective is a copy that is
// queued at once, even inside an open group (device/onerank.cu, ncclLaunchOneRank). Neither applies to messages.
// The factor of a PreMulSum is copied, because the caller may destroy it before the group ends.
ncclResult_t submit_collective(Operation operation, int root = 0) {
  return call_in_group([&] {
    check_operation(operation, root);
    if (operation.count == 0) {
      return;
    }
    if (operation.reduction) {
      operation.factor = factor_of(operation.comm, *operation.reduction);
    }
    if (operation.comm->size == 1) {
      check_cuda(launch(operation.stream, single_rank_copy(operation)));
      return;
    }
    add_to_group(operation);
  });
}

ncclResult_t submit_message(Operation operation, int peer) {
  operation.channel = POINT_TO_POINT;
  return call_in_group([&] {
    check_operation(operation, peer);
    add_to_group(operation);
  });
}

int all_ranks_for_root(ncclComm_t comm, int root) {
  return comm && comm->rank == root ? ALL_RANKS : NO_RANK;
}

}  // namespace

API ncclResult_t ncclAllReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                               ncclComm_t comm, cudaStream_t stream) {
  Operation operation = {comm, stream, input, output, count, type};
  operation.sends_to = ALL_RANKS;
  operation.receives_from = ALL_RANKS;
  operation.reduction = op;
  return submit_collective(operation);
}

API ncclResult_t ncclReduceScatter(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                                   ncclComm_t comm, cudaStream_t stream) {
  Operation operation = {comm, stream, input, output, count, type};
  operation.sends_to = ALL_RANKS;
  operation.receives_from = ALL_RANKS;
  operation.splits_input = true;
  operation.reduction = op;
  return submit_collective(operation);
}

API ncclResult_t ncclReduce(const void* input, void* output, size_t count, ncclDataType_t type, ncclRedOp_t op,
                            int root, ncclComm_t comm, cudaStream_t stream) {
  Operation operation = {comm, stream, input, output, count, type};
  operation.sends_to = root;
  operation.receives_from = all_ranks_for_root(comm, root);
  operation.reduction = op;
  return submit_collective(operation, root);
}

API ncclResult_t ncclAllGather(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                               cudaStream_t stream) {
  Operation operation = {comm, stream, input, output, count, type};
  operation.sends_to = ALL_RANKS;
  operation.receives_from = ALL_RANKS;
  return submit_collective(operation);
}

API ncclResult_t ncclAlltoAll(const void* input, void* output, size_t count, ncclDataType_t type, ncclComm_t comm,
                              cudaStream_t stream) {
  Operation operation = {comm, stream, input, output, count, type};
  operation.sends_to = ALL_RANKS;
  operation.receives_from = ALL_RANKS;
  operation.splits_input = true;
  return submit_collective(operation);
}

API ncclResult_t ncclGather(const void* input, void* output, size_t count, ncclDataType_t type, int root,
                            ncclComm_t comm, cudaStream_t stream) {
  Operation operation = {comm, stream, input, output, count, type};
  operation.sends_to = root;
  operation.receives_from = all_ranks_for_root(comm, root);
  return submit_collective(operation, root);
}

API ncclResult_t ncclBroadcast(const void* input, void* output, size_t count, ncclDataType_t type, int root,
                               ncclComm_t comm, cudaStream_t stream) {
  Operation operation = {comm, stream, input, output, count, type};
  operation.sends_to = all_ranks_for_root(comm, root);
  operation.receives_from = root;
  return submit_collective(operation, root);
}

API ncclResult_t ncclBcast(void* buffer, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                           cudaStream_t stream) {
  return ncclBroadcast(buffer, buffer, count, type, root, comm, stream);
}

API ncclResult_t ncclSend(const void* input, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                          cudaStream_t stream) {
  Operation operation = {.comm = comm, .stream = stream, .input = input, .count = count, .type = type};
  operation.sends_to = peer;
  return submit_message(operation, peer);
}

API ncclResult_t ncclRecv(void* output, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                          cudaStream_t stream) {
  Operation operation = {.comm = comm, .stream = stream, .output = output, .count = count, .type = type};
  operation.receives_from = peer;
  return submit_message(operation, peer);
}

}  // namespace stub
