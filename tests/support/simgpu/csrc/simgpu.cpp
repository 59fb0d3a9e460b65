// A CUDA backend that needs no GPU. This is its only translation unit, so torch's headers compile once.
//
// It registers the kernels, and defines the functions that library.py calls.

#include <ATen/native/transformers/attention.h>
#include <ATen/ops/native_dropout_native.h>
#include <torch/library.h>

#include "collectives.h"
#include "ddp_timer.h"
#include "device_interfaces.h"
#include "fallback.h"
#include "memory_kernels.h"

namespace simgpu {

bool touches_only_metadata(const c10::FunctionSchema& schema) {
  const std::vector<c10::Argument>& results = schema.returns();
  bool is_view = results.size() == 1 && results[0].alias_info() && !results[0].alias_info()->isWrite();
  bool sets_storage = schema.name() == "aten::set_" && schema.overload_name().starts_with("source");
  return is_view || sets_storage || schema.name() == "aten::is_set_to";
}

// Gives every operator that has a CPU kernel one for CUDA. The others are composed of those.
void register_kernels() {
  using c10::DispatchKey;
  using torch::CppFunction;
  using torch::Library;
  auto& aten = *new Library(Library::IMPL, "aten", DispatchKey::CUDA, __FILE__, __LINE__);
  // The collectives have CUDA kernels even in a CPU build, so they are intercepted one dispatch key earlier.
  auto& c10d = *new Library(Library::IMPL, "c10d", DispatchKey::BackendSelect, __FILE__, __LINE__);
  aten.impl("empty.memory_format", empty);
  aten.impl("empty_strided", empty_strided);
  aten.impl("copy_", copy_);
  aten.impl("record_stream", record_tensor_stream);
  // This has no generator argument. On device tensors, the operators that it calls use the GPU's generator.
  aten.impl("native_dropout", at::native::native_dropout_cpu);

  c10::Dispatcher& dispatcher = c10::Dispatcher::singleton();
  for (const c10::OperatorName& name : dispatcher.getAllOpNames()) {
    std::optional<c10::OperatorHandle> op = dispatcher.findSchema(name);
    if (!op || !op->hasKernelForDispatchKey(DispatchKey::CPU)) {
      continue;
    }
    std::string overload = c10::toString(name);
    if (overload.starts_with("c10d::")) {
      c10d.impl(overload.c_str(), CppFunction::makeFromBoxedFunction<run_collective>());
    } else if (!overload.starts_with("aten::") || op->hasKernelForDispatchKey(DispatchKey::CUDA)) {
      continue;
    } else if (touches_only_metadata(op->schema())) {
      aten.impl(overload.c_str(), CppFunction::makeFromBoxedFunction<run_metadata_kernel>());
    } else {
      aten.impl(overload.c_str(), CppFunction::makeFromBoxedFunctor(std::make_unique<FallbackKernel>()));
    }
  }
}

extern "C" {

void simgpu_install() {
  at::register_simulated_hooks();
  c10::impl::device_guard_impl_registry[static_cast<size_t>(c10::kCUDA)].store(new GuardImpl);
  c10::SetAllocator(c10::kCUDA, &device_allocator);
  at::setHostAllocator(c10::kCUDA, &pinned_allocator);
  // A CUDA build would choose among fused attention kernels, which the simulator doesn't have.
  at::native::_fused_sdp_choice_stub.set_cuda_dispatch_ptr(nullptr);
  register_ddp_timer();
  register_fork_handlers();
  register_kernels();
}

void simgpu_set_hazard_handler(Handler handler) {
  hazard_handler = handler;
}

void simgpu_set_host_wait_handler(Handler handler) {
  host_wait_handler = handler;
}

double simgpu_elapsed_ms(const TimedEvent* start, const TimedEvent* end) {
  return elapsed_ms(*start, *end);
}

void simgpu_read_counters(Counters* result) {
  StateLock lock(state_mutex);
  *result = counters;
  result->thread_host_waits = thread_host_waits;
}

void simgpu_reset_peak_bytes() {
  StateLock lock(state_mutex);
  counters.peak_bytes = counters.allocated_bytes;
}

int simgpu_count_visible_devices() {
  return count_visible_devices();
}

// Initializes the driver unless that is impossible, and returns the number of GPUs.
int simgpu_initialize_driver() {
  if (!driver.is_in_bad_fork()) {
    driver.initialize();
  }
  return driver.device_count();
}

int simgpu_is_driver_initialized() {
  return driver.is_initialized();
}

int simgpu_is_in_bad_fork() {
  return driver.is_in_bad_fork();
}

int simgpu_get_device() {
  return current_device;
}

void simgpu_set_device(int index) {
  current_device = index;
}

void simgpu_set_default_generator(int index, c10::GeneratorImpl* generator) {
  default_generator(index) = at::Generator(c10::intrusive_ptr<c10::GeneratorImpl>::reclaim_copy(generator));
}

void simgpu_resize_storage(c10::StorageImpl* storage, size_t num_bytes) {
  resize_storage(*storage, num_bytes);
}

void simgpu_register_pinned(void* pointer, size_t num_bytes) {
  register_pinned(pointer, num_bytes);
}

void simgpu_unregister_pinned(void* pointer) {
  unregister_pinned(pointer);
}

// The library's soname is libcuda.so.1, so code that asks the real driver whether it is initialized gets this answer.
// That also keeps a real driver from being loaded, and with it a real GPU from being used.
int cuDeviceGetCount(int* count) {
  constexpr int kSuccess = 0;
  constexpr int kNotInitialized = 3;
  *count = driver.device_count();
  return driver.is_initialized() ? kSuccess : kNotInitialized;
}

}  // extern "C"

}  // namespace simgpu
