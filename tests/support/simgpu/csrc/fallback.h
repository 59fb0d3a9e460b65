// The CUDA kernel of almost every operator: it applies CUDA's rules, and then runs the CPU kernel on host views.
#pragma once

#include <ATen/Context.h>
#include <ATen/core/Reduction.h>
#include <ATen/core/dispatch/Dispatcher.h>

#include "generator.h"
#include "host_views.h"
#include "operator_rules.h"

namespace simgpu {

// Runs the CPU kernel on the device tensors themselves. This is for views, whose kernels touch no data.
inline void run_metadata_kernel(const c10::OperatorHandle& op, c10::DispatchKeySet, c10::Stack* stack) {
  op.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), stack);
}

// One call of an operator. Its arguments are at the end of the stack, where its results replace them.
class FallbackCall {
 public:
  FallbackCall(const c10::OperatorHandle& op, const OperatorRules& rules, c10::Stack& stack)
      : op_(op),
        rules_(rules),
        parameters_(op.schema().arguments()),
        name_(op.schema().name().c_str()),
        stack_(stack),
        first_(stack.size() - parameters_.size()),
        synchronizes_(rules.synchronizes) {}

  void run() {
    device_ = find_device();
    check_determinism();
    launch_ = launch_kernel(current_stream(device_));
    for (size_t i = 0; i < parameters_.size(); i++) {
      move_to_host(parameters_[i], argument(i));
    }
    run_cpu_kernel();
    views_.propagate_resizes();
    for (size_t i = first_; i < stack_.size(); i++) {
      map_tensors(stack_[i], [&](const at::Tensor& result) { return views_.to_device(result, device_); });
    }
    if (synchronizes_) {
      synchronize_stream(launch_.stream);
    }
  }

 private:
  c10::IValue& argument(size_t index) {
    return stack_[first_ + index];
  }

  // Returns the GPU that a `device` argument names, or else that of the first device tensor.
  c10::Device find_device() {
    std::optional<c10::Device> found;
    bool has_generator = false;
    for (size_t i = 0; i < parameters_.size(); i++) {
      c10::IValue& value = argument(i);
      if (value.isDevice() && value.toDevice().is_cuda()) {
        return cuda_device(value.toDevice().index());
      }
      has_generator |= value.isGenerator();
      if (!found) {
        map_tensors(value, [&](const at::Tensor& tensor) {
          if (!found && tensor.is_cuda()) {
            found = tensor.device();
          }
          return tensor;
        });
      }
    }
    // The dispatcher also selects CUDA if only the generator is there.
    TORCH_CHECK(found || !has_generator, "Expected a 'cpu' device type for generator but found 'cuda'");
    return found.value_or(cuda_device());
  }

  // Raises or warns, depending on `warn_only`, if the user has asked for a deterministic kernel and there is none.
  void check_determinism() {
    constexpr size_t kReduction = 3;
    if (rules_.is_deterministic_without_reduction && argument(kReduction).toInt() == at::Reduction::None) {
      return;
    }
    if (rules_.nondeterministic_kernel) {
      at::globalContext().alertNotDeterministic(rules_.nondeterministic_kernel);
    }
  }

  void move_to_host(const c10::Argument& parameter, c10::IValue& value) {
    if (value.isDevice()) {
      value = c10::Device(c10::kCPU);
    } else if (value.isGenerator() || (value.isNone() && parameter.name() == "generator")) {
      at::Generator generator = value.isNone() ? default_generator(device_.index()) : value.toGenerator();
      TORCH_CHECK(generator.device().is_cuda(), "Expected a 'cuda' device type for generator but found 'cpu'");
      value = generator.get<DeviceGenerator>()->next_cpu_generator();
    } else {
      map_tensors(value, [&](const at::Tensor& tensor) {
        use_tensor(parameter, tensor);
        return views_.to_host(tensor);
      });
    }
  }

  // Checks a tensor argument's device and dtype, and records the access.
  void use_tensor(const c10::Argument& parameter, const at::Tensor& tensor) {
    bool is_write = parameter.alias_info() && parameter.alias_info()->isWrite();
    bool is_index = rules_.is_indexing && parameter.name() == "indices";
    bool is_scalar = tensor.dim() == 0 && !is_write && (rules_.accepts_cpu_scalars || parameter.kwarg_only());
    TORCH_CHECK(
        tensor.device() == device_ || (tensor.is_cpu() && (is_index || is_scalar)),
        "Expected all tensors to be on the same device, but found at least two devices, ", device_, " and ",
        tensor.device(), "! (argument ", parameter.name(), " of ", name_, ")");
    TORCH_CHECK_NOT_IMPLEMENTED(
        !rules_.rejects_integers || !c10::isIntegralType(tensor.scalar_type(), /*includeBool=*/true),
        "\"", name_, "_cuda\" not implemented for '", tensor.scalar_type(), "'");
    if (is_index && (tensor.is_cpu() || tensor.scalar_type() == c10::kBool)) {
      synchronizes_ = true;
    }
    if (tensor.is_cuda() && rules_.accesses_memory) {
      record_access(tensor, is_write, launch_, name_);
    }
  }

  // Runs the CPU kernel. Only CUDA's softmax converts between half and float, so that is done here.
  void run_cpu_kernel() {
    constexpr size_t kHalfToFloat = 2;
    constexpr size_t kInputDtype = 3;
    BelowAutograd below_autograd;
    if (rules_.is_softmax && argument(kHalfToFloat).toBool()) {
      argument(0) = argument(0).toTensor().to(c10::kFloat);
      argument(kHalfToFloat) = false;
    }
    std::optional<c10::ScalarType> result_dtype;
    if (rules_.is_softmax_backward && parameters_.size() == kInputDtype + 1) {  // not the `out` overload
      result_dtype = argument(kInputDtype).toScalarType();
      argument(kInputDtype) = argument(0).toTensor().scalar_type();
    }
    op_.redispatchBoxed(c10::DispatchKeySet(c10::DispatchKey::CPU), &stack_);
    if (result_dtype) {
      stack_.back() = stack_.back().toTensor().to(*result_dtype);
    }
  }

  const c10::OperatorHandle& op_;
  const OperatorRules& rules_;
  const std::vector<c10::Argument>& parameters_;
  const char* name_;
  c10::Stack& stack_;
  size_t first_;
  bool synchronizes_;
  c10::Device device_{c10::kCUDA};
  Launch launch_{};
  HostViews views_;
};

class FallbackKernel final : public c10::OperatorKernel {
 public:
  void operator()(const c10::OperatorHandle& op, c10::DispatchKeySet, c10::Stack* stack) {
    // A process calls few of the operators, so looking up the rules of all would only delay its start.
    std::call_once(has_rules_, [&] {
      std::string_view name = op.schema().name();
      name.remove_prefix(std::strlen("aten::"));
      rules_.emplace(name, c10::toString(op.operator_name()));
    });
    FallbackCall(op, *rules_, *stack).run();
  }

 private:
  std::once_flag has_rules_;
  std::optional<OperatorRules> rules_;
};

}  // namespace simgpu
