// NCCL over shared memory: the state of a communicator, and what the files of this directory share.
//
// A communicator is a file of byte rings that all its ranks map, and every operation is a list of transfers on them.
// Collectives run as tasks on their stream. Initialising and connecting run on the host.
// A source such as "init.cc, commFree" is a file and function under src/ in NCCL 2.30.7.
#pragma once
#include <nccl.h>

#include <atomic>
#include <map>
#include <memory>
#include <optional>
#include <set>
#include <string>
#include <vector>

#include "../cuda/runtime.h"

namespace stub {

constexpr int MAX_RANKS = 16;

// Each ordered pair of ranks has one ring for each channel, so that transfers of different kinds never mix.
enum Channel {
  COLLECTIVE,
  POINT_TO_POINT,
  BOOTSTRAP,
  CONNECT_UPWARDS,    // the handshake before the first message to a higher rank
  CONNECT_DOWNWARDS,  // the handshake before the first message to a lower rank
  CHANNEL_COUNT,
};

struct Ring {
  static constexpr size_t CAPACITY = 256 << 10;
  std::atomic<size_t> written_count;
  std::atomic<size_t> read_count;
  char bytes[CAPACITY];
};

// What a rank shows to its peers.
struct Member {
  std::atomic<int> pid;
  std::atomic<size_t> node_hash;
  char node[256];
  std::atomic<unsigned> ports;  // the result of `listed_ports`
  std::atomic<bool> has_aborted;
  std::atomic<bool> has_abandoned_kernel;
};

// The layout of a communicator's file.
struct SharedState {
  Member members[MAX_RANKS];
  Ring rings[];
};

// The scalar by which a PreMulSum multiplies this rank's input. It has the type of the elements.
struct Factor {
  const void* device_address = nullptr;  // if null, `bytes` has the value
  alignas(8) char bytes[8] = {};
};

// Counts the holders of a copy of its token.
class Usage {
 public:
  using Token = std::shared_ptr<int>;

  Token token() const {
    return original;
  }

  bool is_idle() const {
    return original.use_count() == 1;
  }

 private:
  Token original = std::make_shared<int>();
};

}  // namespace stub

// The structure is never deleted, so that a call with a freed communicator can be reported.
struct ncclComm {
  int device;
  int gpu;
  bool is_blocking;
  bool is_over_network;
  long created_ns;

  // Set by the initialisation.
  std::string name;
  int rank = 0;
  int size = 0;
  stub::SharedState* shared = nullptr;
  cudaEvent_t last_launch = nullptr;
  void* device_buffer = nullptr;
  void* pinned_buffer = nullptr;
  std::atomic<bool> is_initialised = false;

  std::atomic<ncclComm_t> splitting_from = nullptr;  // the parent, until the split is over
  int split_count = 0;
  bool has_connected_collectives = false;
  std::set<int> connected_receivers;
  std::set<int> connected_senders;
  std::map<int, stub::Factor> factors;  // by the ncclRedOp_t of each PreMulSum

  std::atomic<ncclResult_t> background_result = ncclSuccess;  // of the latest call, if it is non-blocking
  std::atomic<ncclResult_t> network_result = ncclSuccess;
  std::atomic<bool> has_met_cut = false;
  std::atomic<bool> abort_flag = false;
  std::atomic<bool> is_revoked = false;
  std::atomic<bool> is_finalised = false;
  std::atomic<bool> is_being_freed = false;
  std::atomic<bool> is_freed = false;

  stub::Usage host_work;  // initialisations, splits and launches in progress
  stub::Usage kernels;    // queued kernels, and the graphs that contain one
};

namespace stub {

// ---- calls.cpp

// Ends the function that `result_of` runs, with this result.
struct NcclError {
  ncclResult_t code;
};

// Runs `body`, and returns the code of the NcclError that it has thrown, if any.
ncclResult_t result_of(const std::function<void()>& body);

// These throw an NcclError.
void check_cuda(cudaError_t code);
void check_not_freed(ncclComm_t comm);
void check_ready(ncclComm_t comm);

// Keeps the communicator from being freed, or throws if that has begun.
Usage::Token begin_host_work(ncclComm_t comm);

ncclResult_t async_result(ncclComm_t comm);
void wait_until(const std::function<bool()>& is_done);

// ---- transfers.cpp

enum class Direction { SEND, RECEIVE };

struct Transfer {
  ncclComm_t comm;
  Channel channel;
  Direction direction;
  int peer;
  char* data;
  size_t remaining_bytes;
};

size_t shared_state_bytes(int size);

// Moves what can be moved without waiting. Returns whether all transfers have ended.
bool advance(std::vector<Transfer>& transfers);

// Blocks until the transfers have ended. Throws if one of their communicators is aborted.
void complete_on_host(std::vector<Transfer> transfers);

// Gathers `bytes` from each rank into `all`, on the host.
void gather_on_host(ncclComm_t comm, const void* mine, void* all, size_t bytes);

bool is_aborted(ncclComm_t comm);
bool is_network_down(ncclComm_t comm);
bool has_left(const Member& member);
void fill_with_garbage(char* data, size_t bytes);

// ---- network.cpp

// Returns a bit for each adapter whose port was active at this process's first call.
unsigned listed_ports();

// Returns whether a fault of the network stalls the transfer of a kernel. May set the communicator's error.
bool meets_cut(const Transfer& transfer);

// Sets the communicator's error and the last warning. `adapter` is -1 for that of the rank's own GPU.
void report_lost_packets(ncclComm_t comm, int peer, int adapter = -1);

// ---- reductions.cpp

size_t bytes_of(ncclDataType_t type);
bool can_reduce(ncclDataType_t type);

// Returns the factor of a PreMulSum, or nothing for a built-in reduction.
std::optional<Factor> factor_of(ncclComm_t comm, ncclRedOp_t op);

void multiply(char* result, const char* input, size_t count, ncclDataType_t type, const Factor& factor);

// Combines `part_count` consecutive arrays of `count` elements.
void reduce(char* result, const char* parts, int part_count, size_t count, ncclDataType_t type, ncclRedOp_t op);

// ---- operations.cpp and kernels.cpp

constexpr int ALL_RANKS = -1;
constexpr int NO_RANK = -2;

// One rank's part in a collective or a message. It moves `count` elements to or from each peer.
struct Operation {
  ncclComm_t comm;
  cudaStream_t stream;
  const void* input = nullptr;
  void* output = nullptr;
  size_t count;
  ncclDataType_t type;
  int sends_to = NO_RANK;       // a rank, ALL_RANKS or NO_RANK
  int receives_from = NO_RANK;  // likewise
  bool splits_input = false;    // whether each peer gets another slice of the input
  std::optional<ncclRedOp_t> reduction;
  std::optional<Factor> factor;
  Channel channel = COLLECTIVE;
};

// Connects the ranks where necessary, and queues the kernels.
void launch_operations(const std::vector<Operation>& operations);

// ---- groups.cpp

// Work on the host, which waits for the end of the calling thread's outermost group.
struct Job {
  ncclComm_t comm;
  std::function<void()> run;
  bool frees_communicator = false;
};

// The frame of an API function: runs `body` in a group of its own, which ends with the call unless it is nested.
ncclResult_t call_in_group(const std::function<void()>& body);

// Only for such a body.
void add_to_group(Job job);
void add_to_group(const Operation& operation);

}  // namespace stub
