// Runs an operator's CPU kernel on device memory.
#include "cpu_kernels.h"

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/Parallel.h>
#include <ATen/cuda/CUDAGeneratorImpl.h>
#include <c10/cuda/CUDAStream.h>

// torch loads both functions, but its wheel has no header for them.
extern "C" void omp_set_num_threads(int count);
extern "C" int MKL_Set_Num_Threads_Local(int count);

namespace stub {
namespace {

// A GPU's rounding does not depend on the host's threads, but that of CPU kernels does. torch gives a thread the count
// that any thread has set last, and a DataLoader's pinning thread sets 1. So the count could differ after a restart.
// `at::set_num_threads` would also change it for the trainer's threads.
void use_only_this_thread() {
  at::get_num_threads();  // runs torch's lazy initialisation, which would otherwise undo the next lines
  omp_set_num_threads(1);
  MKL_Set_Num_Threads_Local(1);
}

// For 16-bit inputs, the mean and deviation of CUDA's layer norm are floats. The CPU's kernels accept those only among
// floats.
void widen_16_bit_tensors(Stack& stack) {
  for (IValue& value : stack) {
    if (value.isTensor() && value.toTensor().defined() && value.toTensor().element_size() == 2) {
      value = value.toTensor().to(at::kFloat);
    }
  }
}

void corrupt_first_elements(const Stack& results) {
  for (const Tensor& result : tensors_in(results)) {
    if (result.defined() && result.numel() > 0 && result.scalar_type() != at::kBool) {
      result.as_strided({}, {}).add_(1);
    }
  }
}

// Takes arguments on the CPU, and returns results on the CPU.
Stack call_cpu_kernel(const OperatorHandle& op, Stack stack, uint64_t seed) {
  const c10::FunctionSchema& schema = op.schema();
  for (size_t i = 0; i < stack.size(); i++) {
    if (stack[i].isDevice()) {
      stack[i] = at::Device(at::kCPU);
    }
    if (schema.arguments()[i].name() == "generator") {
      stack[i] = at::detail::createCPUGenerator(seed);
    }
  }
  if (schema.name().starts_with("aten::native_layer_norm")) {
    widen_16_bit_tensors(stack);
  }
  if (Substitute substitute = substitute_for(op)) {
    stack = substitute(stack, seed);
  } else {
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack);
  }
  if (process_has_fault("miscomputes")) {
    corrupt_first_elements(stack);
  }
  return stack;
}

// A result whose size differs between the two kernels is a workspace, which only the CUDA code would read.
void fill_outputs(const std::vector<Tensor>& outputs, const std::vector<Tensor>& computed) {
  for (size_t i = 0; i < std::min(outputs.size(), computed.size()); i++) {
    if (outputs[i].defined() && computed[i].defined() && outputs[i].numel() == computed[i].numel()) {
      outputs[i].copy_(computed[i].reshape(outputs[i].sizes()));
    }
  }
}

// An error that only the CPU kernel finds depends on the data, as an index out of range does. On a GPU that is a
// device-side assertion.
void fail_like_a_kernel(const OperatorHandle& op, const std::string& message) {
  std::string first_line = message.substr(0, message.find('\n'));
  fprintf(stderr, "stubcuda: %s failed on the device: %s\n", op.schema().name().c_str(), first_line.c_str());
  fail_device(cudaErrorAssert);
}

void write_back(const IValue& argument, const IValue& changed_copy) {
  std::vector<Tensor> originals = tensors_in({argument});
  std::vector<Tensor> copies = tensors_in({changed_copy});
  for (size_t i = 0; i < originals.size(); i++) {
    if (originals[i].sizes() != copies[i].sizes()) {
      originals[i].resize_(copies[i].sizes());
    }
    originals[i].copy_(copies[i]);
  }
}

}  // namespace

// The numbers depend only on the seed and the offset of the CUDA generator, so restoring its state repeats them.
// Gap: a generator cannot be read during a capture, so a graph draws the same numbers in every replay.
uint64_t seed_for(const Stack& arguments) {
  cudaStreamCaptureStatus status;
  cudaError_t code = cudaStreamIsCapturing(c10::cuda::getCurrentCUDAStream(), &status);
  if (code != cudaSuccess || status != cudaStreamCaptureStatusNone) {
    return 0;
  }
  at::Generator generator = at::cuda::detail::getDefaultCUDAGenerator();
  for (const IValue& argument : arguments) {
    if (argument.isGenerator() && argument.toGenerator().defined()) {
      generator = argument.toGenerator();
    }
  }
  // The CPU's generator uses 32 bits of its seed. Two large odd factors spread both numbers over them.
  uint64_t mixed = generator.current_seed() * 0x9e3779b97f4a7c15 + generator.get_offset() + 1;
  return (mixed * 0xbf58476d1ce4e5b9) >> 32;
}

void queue_cpu_kernel(const OperatorHandle& op, const Stack& arguments, const Stack& results, uint64_t seed) {
  bool has_cpu_kernel = substitute_for(op) || op.hasComputedKernelForDispatchKey(c10::DispatchKey::CPU);
  TORCH_CHECK(has_cpu_kernel, "stubcuda: no CPU kernel for ", op.operator_name(), "; add one to substitutes.cpp");
  Stack cpu_arguments;
  for (const IValue& argument : arguments) {
    if (argument.isGenerator()) {
      cpu_arguments.emplace_back();
    } else {
      cpu_arguments.push_back(map_tensors(argument, for_cpu_kernel));
    }
  }

  // An operator that works in place, or has an `out` argument, writes through its arguments.
  std::vector<Tensor> outputs;
  bool returns_new_tensors = !results.empty() && !op.schema().returns()[0].alias_info();
  if (returns_new_tensors) {
    for (const Tensor& result : tensors_in(results)) {
      outputs.push_back(for_cpu_kernel(result));
    }
  }

  Task kernel = [op, cpu_arguments, outputs, seed] {
    at::AutoDispatchBelowADInplaceOrView below_autograd;
    use_only_this_thread();
    try {
      fill_outputs(outputs, tensors_in(call_cpu_kernel(op, cpu_arguments, seed)));
    } catch (const std::exception& error) {
      fail_like_a_kernel(op, error.what());
    }
    return true;
  };
  C10_CUDA_CHECK(launch(c10::cuda::getCurrentCUDAStream(), std::move(kernel)));
}

// The kernel works on copies, because it may resize its `out` arguments.
Stack run_cpu_kernel_now(const OperatorHandle& op, const Stack& arguments, uint64_t seed) {
  c10::cuda::getCurrentCUDAStream().synchronize();
  Stack copies;
  for (const IValue& argument : arguments) {
    copies.push_back(map_tensors(argument, [](const Tensor& tensor) { return for_cpu_kernel(tensor).clone(); }));
  }
  Stack results = call_cpu_kernel(op, copies, seed);

  Stack written_arguments;
  for (size_t i = 0; i < arguments.size(); i++) {
    if (op.schema().is_mutable({c10::SchemaArgType::input, i})) {
      write_back(arguments[i], copies[i]);
      written_arguments.push_back(arguments[i]);
    }
  }
  for (size_t i = 0; i < results.size(); i++) {
    if (op.schema().returns()[i].alias_info()) {
      results[i] = written_arguments[i];
    } else {
      results[i] = map_tensors(results[i], [](const Tensor& tensor) { return tensor.to(at::kCUDA); });
    }
  }
  return results;
}

}  // namespace stub
