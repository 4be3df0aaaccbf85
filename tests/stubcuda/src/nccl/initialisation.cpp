// Creating and splitting communicators.
//
// Rule: the initialisation waits for all ranks (init.cc, initTransportsRank), and a split for all ranks of the parent,
// whatever their colour (init.cc, commGetSplitInfo).
// Gap: NCCL's sockets may report a peer that has died meanwhile. The stub waits until it is aborted.
#include <fcntl.h>
#include <sys/mman.h>
#include <unistd.h>

#include <algorithm>
#include <cstdio>
#include <random>

#include "communicator.h"

namespace stub {
namespace {

// Rule: a communicator holds device memory that torch's allocator does not see. The stub takes one buffer of the
// default size (init.cc, DEFAULT_BUFFSIZE). Gap: NCCL takes many.
constexpr size_t DEVICE_BUFFER_BYTES = 4 << 20;

struct Place {
  size_t node_hash;
  long gpu;

  auto operator<=>(const Place&) const = default;
};

// The order of the fields is the order of the ranks in a child (init.cc, commGetSplitInfo).
struct SplitRequest {
  int color;
  int key;
  int parent_rank;

  auto operator<=>(const SplitRequest&) const = default;
};

template <class T>
std::vector<T> gather_values(ncclComm_t comm, const T& mine) {
  std::vector<T> all(comm->size);
  gather_on_host(comm, &mine, all.data(), sizeof(T));
  return all;
}

// Rule: NCCL_COMM_BLOCKING overrides the configuration (init.cc, ncclParamCommBlocking).
bool is_configured_to_block(const ncclConfig_t* config) {
  const char* variable = getenv("NCCL_COMM_BLOCKING");
  std::string forced = variable ? variable : "";
  if (forced == "0" || forced == "1") {
    return forced == "1";
  }
  return !config || config->blocking != 0;
}

ncclComm_t new_communicator(int device, bool is_blocking) {
  int gpu;
  check_cuda(runtime_call([&] { gpu = use_device(device).gpu; }));
  return new ncclComm{
      .device = device,
      .gpu = gpu,
      .is_blocking = is_blocking,
      .is_over_network = setting("NETWORK", 0) != 0 || getenv("NCCL_HOSTID"),
      .created_ns = std::chrono::nanoseconds(Clock::now().time_since_epoch()).count(),
  };
}

SharedState* map_shared_state(const std::string& name, int size) {
  size_t bytes = shared_state_bytes(size);
  int file = open(machine_file(name).c_str(), O_RDWR | O_CREAT | O_CLOEXEC, 0600);
  if (file < 0 || ftruncate(file, bytes) != 0) {
    perror("stubcuda: cannot create the file of a communicator");
    throw NcclError{ncclSystemError};
  }
  void* state = mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  close(file);
  return static_cast<SharedState*>(state);
}

// Rule: NCCL allocates in the relaxed mode, so it disturbs no capture (include/alloc.h, ncclCudaHostCallocDebug).
void allocate_buffers(ncclComm_t comm) {
  cudaStreamCaptureMode mode = cudaStreamCaptureModeRelaxed;
  cudaThreadExchangeStreamCaptureMode(&mode);
  cudaError_t pinned_code = cudaHostAlloc(&comm->pinned_buffer, sizeof(int), cudaHostAllocMapped);
  cudaError_t device_code = cudaMalloc(&comm->device_buffer, DEVICE_BUFFER_BYTES);
  cudaThreadExchangeStreamCaptureMode(&mode);
  check_cuda(pinned_code);
  check_cuda(device_code);
}

// Rule: NCCL_HOSTID replaces the host's identity (misc/utils.cc, getHostHash). Gap: the stub then takes all peers
// for remote ones, even those with the same value.
std::string host_identity() {
  const char* given = getenv("NCCL_HOSTID");
  return given ? given : node_name();
}

void join(ncclComm_t comm, const std::string& name, int size, int rank) {
  check_cuda(cudaSetDevice(comm->device));
  record("connect", comm->gpu, {{"rank", rank}, {"size", size}, {"ports", __builtin_popcount(listed_ports())}});
  comm->name = name;
  comm->size = size;
  comm->rank = rank;
  comm->shared = map_shared_state(name, size);
  Place place = {.node_hash = std::hash<std::string>()(host_identity()), .gpu = comm->gpu};
  comm->shared->members[rank].pid = getpid();
  comm->shared->members[rank].node_hash = place.node_hash;
  comm->shared->members[rank].ports = listed_ports();
  snprintf(comm->shared->members[rank].node, sizeof(Member::node), "%s", node_name().c_str());

  std::vector<Place> places = gather_values(comm, place);
  unlink(machine_file(name).c_str());  // every rank has mapped it

  // Rule: two ranks must not use the same GPU of the same host (init.cc, initTransportsRank).
  if (std::set(places.begin(), places.end()).size() < places.size()) {
    fputs("stubcuda: two ranks of a communicator use the same GPU\n", stderr);
    throw NcclError{ncclInvalidUsage};
  }
  check_cuda(cudaEventCreateWithFlags(&comm->last_launch, cudaEventDisableTiming));
  allocate_buffers(comm);
  comm->is_initialised = true;
}

// `child` is null for a rank without a colour.
void split(ncclComm_t parent, ncclComm_t child, const std::string& name, SplitRequest mine) {
  Usage::Token work = begin_host_work(parent);
  std::vector<SplitRequest> requests = gather_values(parent, mine);
  if (!child) {
    return;
  }
  std::erase_if(requests, [&](const SplitRequest& each) { return each.color != mine.color; });
  int rank = std::ranges::count_if(requests, [&](const SplitRequest& each) { return each < mine; });
  // Rule: an abort of the parent also ends the child's initialisation (init.cc, setCommAbortFlags).
  child->splitting_from = parent;
  join(child, name, requests.size(), rank);
  child->splitting_from = nullptr;
}

}  // namespace

// The id is the name of the communicator's file.
API ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  *id = {};
  snprintf(id->internal, sizeof id->internal, "nccl-%d-%08x", getpid(), std::random_device()());
  return ncclSuccess;
}

// Rule: the caller gets the handle before the wait for the other ranks (init.cc, ncclCommInitRankDev).
API ncclResult_t ncclCommInitRankConfig(ncclComm_t* created, int size, ncclUniqueId id, int rank,
                                        ncclConfig_t* config) {
  return call_in_group([&] {
    if (rank < 0 || rank >= size || size > MAX_RANKS) {
      fprintf(stderr, "stubcuda: cannot create rank %d of %d; the limit is %d ranks\n", rank, size, MAX_RANKS);
      throw NcclError{ncclInvalidArgument};
    }
    int device;
    check_cuda(cudaGetDevice(&device));
    ncclComm_t comm = new_communicator(device, is_configured_to_block(config));
    *created = comm;
    auto initialise = [comm, name = std::string(id.internal), size, rank] {
      Usage::Token work = begin_host_work(comm);
      join(comm, name, size, rank);
    };
    add_to_group(Job{.comm = comm, .run = initialise});
  });
}

API ncclResult_t ncclCommInitRank(ncclComm_t* created, int size, ncclUniqueId id, int rank) {
  return ncclCommInitRankConfig(created, size, id, rank, nullptr);
}

API ncclResult_t ncclCommInitRankScalable(ncclComm_t* created, int size, int rank, int /*id_count*/, ncclUniqueId* ids,
                                          ncclConfig_t* config) {
  return ncclCommInitRankConfig(created, size, ids[0], rank, config);
}

// Rules (init.cc, ncclCommSplit and ncclCommInitChildComm): the handle is null until the split is over, so the caller
// can abort only the parent. A non-blocking split returns success, and shows its progress in the parent's state.
// Gap: after a failure the handle stays null, while NCCL hands out the broken child.
API ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* created, ncclConfig_t* config) {
  ncclResult_t result = call_in_group([&] {
    check_ready(parent);
    *created = nullptr;
    ncclComm_t child = nullptr;
    if (color != NCCL_SPLIT_NOCOLOR) {
      child = new_communicator(parent->device, config ? is_configured_to_block(config) : parent->is_blocking);
    }
    parent->split_count++;
    std::string name = parent->name + "." + std::to_string(parent->split_count) + "c" + std::to_string(color);
    auto run = [=] {
      split(parent, child, name, {.color = color, .key = key, .parent_rank = parent->rank});
      *created = child;
    };
    add_to_group(Job{.comm = parent, .run = run});
  });
  return result == ncclInProgress ? ncclSuccess : result;
}

}  // namespace stub
