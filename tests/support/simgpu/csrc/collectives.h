// The collectives of torch.distributed on device tensors. They apply NCCL's rules, and Gloo carries the data.
#pragma once

#include <ATen/core/dispatch/Dispatcher.h>

#include "host_views.h"

namespace simgpu {

inline void check_nccl_tensor(const at::Tensor& tensor, bool must_be_dense) {
  TORCH_CHECK(tensor.is_cuda(), "Tensors must be CUDA and dense");
  TORCH_CHECK(!must_be_dense || tensor.is_non_overlapping_and_dense(), "Tensors must be contiguous");
  c10::ScalarType dtype = tensor.scalar_type();
  TORCH_CHECK(
      dtype != c10::kShort && dtype != c10::kUInt16 && dtype != c10::kUInt32 && dtype != c10::kUInt64,
      "Input tensor data type is not supported for NCCL process group: ", dtype);
}

// Passes host views to the process group's backend for "cuda", which is the `ProcessGroupNCCL` of nccl.py.
//
// A collective counts as a kernel of the current stream. NCCL's own streams aren't simulated.
inline void run_collective(const c10::OperatorHandle& op, c10::DispatchKeySet keys, c10::Stack* stack) {
  if (!keys.has(c10::DispatchKey::CUDA)) {
    c10::DispatchKeySet remaining(c10::DispatchKeySet::FULL_AFTER, c10::DispatchKey::BackendSelect);
    op.redispatchBoxed(keys & remaining, stack);
    return;
  }
  const std::string& name = op.schema().name();
  size_t first = stack->size() - op.schema().arguments().size();
  c10::Device device = cuda_device();
  HostViews views;
  for (size_t i = first; i < stack->size(); i++) {
    // The first argument is the output, and the second may be the input. An all-gather copies into its list.
    bool is_write = i == first && name != "c10d::send";
    bool must_be_dense = i <= first + 1 && name != "c10d::allgather_";
    map_tensors((*stack)[i], [&](const at::Tensor& tensor) {
      check_nccl_tensor(tensor, must_be_dense);
      device = tensor.device();
      record_access(tensor, is_write, launch_kernel(current_stream(device)), name.c_str());
      return views.to_host(tensor);
    });
  }
  {
    BelowAutograd below_autograd;
    op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CUDA), stack);
  }
  for (size_t i = first; i < stack->size(); i++) {
    map_tensors((*stack)[i], [&](const at::Tensor& result) { return views.to_device(result, device); });
  }
  if (name == "c10d::barrier") {
    synchronize_stream(current_stream(device));
  }
}

}  // namespace simgpu
