// The ways in which an operator's CUDA kernel behaves differently from its CPU kernel.
#pragma once

#include <algorithm>
#include <string_view>

namespace simgpu {

// Overloads that reject a CPU scalar among their tensors. build.py generates the list from native_functions.yaml.
constexpr std::string_view kSameDeviceOverloads[] = {
#include "same_device_overloads.inc"
};

// Operators whose `indices` may be on the CPU. Such indices, and boolean masks, make the host wait.
constexpr std::string_view kIndexingOperators[] = {"index", "index_put", "index_put_", "_index_put_impl_"};

// Operators that cuBLAS implements for floating-point types only.
constexpr std::string_view kBlasOperators[] = {"addmm", "addmm_", "addmv", "addmv_", "baddbmm", "bmm", "dot", "mm"};

// Operators that make the host wait, because it needs their value or the size of their result.
constexpr std::string_view kSynchronizingOperators[] = {
    "_local_scalar_dense",
    "_unique",
    "_unique2",
    "bincount",
    "equal",
    "masked_select",
    "nonzero",
    "repeat_interleave",
    "unique_consecutive",
    "unique_dim",
    "unique_dim_consecutive",
};

// Some of the operators that `torch.use_deterministic_algorithms` rejects, with the kernel that its message names.
constexpr std::pair<std::string_view, const char*> kNondeterministicKernels[] = {
    {"_adaptive_avg_pool2d_backward", "adaptive_avg_pool2d_backward_cuda"},
    {"_adaptive_avg_pool3d_backward", "adaptive_avg_pool3d_backward_cuda"},
    {"_ctc_loss_backward", "ctc_loss_backward_gpu"},
    {"adaptive_max_pool2d_backward", "adaptive_max_pool2d_backward_cuda"},
    {"avg_pool3d_backward", "avg_pool3d_backward_cuda"},
    {"grid_sampler_2d_backward", "grid_sampler_2d_backward_cuda"},
    {"grid_sampler_3d_backward", "grid_sampler_3d_backward_cuda"},
    {"nll_loss2d_forward", "nll_loss2d_forward_out_cuda_template"},
    {"reflection_pad1d_backward", "reflection_pad1d_backward_out_cuda"},
    {"reflection_pad2d_backward", "reflection_pad2d_backward_cuda"},
    {"reflection_pad3d_backward", "reflection_pad3d_backward_out_cuda"},
    {"upsample_bicubic2d_backward", "upsample_bicubic2d_backward_out_cuda"},
    {"upsample_linear1d_backward", "upsample_linear1d_backward_out_cuda"},
};

template <size_t N>
bool contains(const std::string_view (&names)[N], std::string_view name) {
  return std::find(names, names + N, name) != names + N;
}

struct OperatorRules {
  // `name` is an operator without its namespace, such as "add", and `overload` is one such as "aten::add.Tensor".
  OperatorRules(std::string_view name, std::string_view overload)
      : accepts_cpu_scalars(!contains(kSameDeviceOverloads, overload)),
        is_indexing(contains(kIndexingOperators, name)),
        rejects_integers(contains(kBlasOperators, name)),
        synchronizes(contains(kSynchronizingOperators, name)),
        accesses_memory(name != "resize_"),
        is_softmax(name == "_softmax" || name == "_log_softmax"),
        is_softmax_backward(name == "_softmax_backward_data" || name == "_log_softmax_backward_data"),
        is_deterministic_without_reduction(name == "nll_loss2d_forward") {
    for (auto [nondeterministic_operator, kernel] : kNondeterministicKernels) {
      if (name == nondeterministic_operator) {
        nondeterministic_kernel = kernel;
      }
    }
  }

  bool accepts_cpu_scalars;
  bool is_indexing;
  bool rejects_integers;
  bool synchronizes;
  bool accesses_memory;
  bool is_softmax;
  bool is_softmax_backward;
  bool is_deterministic_without_reduction;
  const char* nondeterministic_kernel = nullptr;
};

}  // namespace simgpu
