// The two interfaces through which torch's device-independent code, such as autograd, reaches CUDA.
#pragma once

#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

#include "generator.h"
#include "pinned_memory.h"

namespace simgpu {

// Devices, streams and events. An event is a `VectorClock`, or null until it is recorded.
struct GuardImpl final : c10::impl::DeviceGuardImplInterface {
  c10::DeviceType type() const override {
    return c10::kCUDA;
  }

  c10::DeviceIndex deviceCount() const noexcept override {
    return driver.device_count();
  }

  c10::Device getDevice() const override {
    return cuda_device();
  }

  void setDevice(c10::Device device) const override {
    TORCH_CHECK(device.index() < driver.device_count(), "CUDA error: invalid device ordinal");
    uncheckedSetDevice(device);
  }

  void uncheckedSetDevice(c10::Device device) const noexcept override {
    current_device = cuda_device(device.index()).index();
  }

  c10::Device exchangeDevice(c10::Device device) const override {
    c10::Device previous = getDevice();
    setDevice(device);
    return previous;
  }

  c10::Stream getStream(c10::Device device) const override {
    device = cuda_device(device.index());
    return c10::Stream(c10::Stream::UNSAFE, device, current_stream_ids[device.index()]);
  }

  c10::Stream getDefaultStream(c10::Device device) const override {
    return c10::Stream(c10::Stream::DEFAULT, cuda_device(device.index()));
  }

  c10::Stream getNewStream(c10::Device device, int /*priority*/) const override {
    static int num_created[kMaxDevices] = {};
    device = cuda_device(device.index());
    StateLock lock(state_mutex);
    return c10::Stream(c10::Stream::UNSAFE, device, 1 + num_created[device.index()]++ % kPoolSize);
  }

  c10::Stream getStreamFromGlobalPool(c10::Device device, bool /*is_high_priority*/) const override {
    return getNewStream(device, 0);
  }

  c10::Stream exchangeStream(c10::Stream stream) const override {
    c10::Stream previous = getStream(stream.device());
    current_stream_ids[stream.device_index()] = stream.id();
    return previous;
  }

  void record(void** event, const c10::Stream& stream, c10::DeviceIndex index, c10::EventFlag) const override {
    TORCH_CHECK(index == -1 || index == stream.device_index(), "Event device does not match recording stream's device");
    if (!*event) {
      *event = new TimedEvent;
    }
    *static_cast<TimedEvent*>(*event) = record_timed_event(stream_index(stream));
  }

  void block(void* event, const c10::Stream& stream) const override {
    if (event) {
      wait_event(stream_index(stream), *static_cast<TimedEvent*>(event));
    }
  }

  void destroyEvent(void* event, c10::DeviceIndex) const noexcept override {
    delete static_cast<TimedEvent*>(event);
  }

  bool queryEvent(void* event) const override {
    if (event) {
      observe_event(*static_cast<TimedEvent*>(event));
    }
    return true;
  }

  bool queryStream(const c10::Stream& stream) const override {
    observe_event(record_event(stream_index(stream)));
    return true;
  }

  void synchronizeEvent(void* event) const override {
    if (event) {
      synchronize_event(*static_cast<TimedEvent*>(event));
    }
  }

  void synchronizeStream(const c10::Stream& stream) const override {
    synchronize_stream(stream_index(stream));
  }

  void synchronizeDevice(c10::DeviceIndex index) const override {
    synchronize_device(cuda_device(index));
  }

  void recordDataPtrOnStream(const c10::DataPtr& pointer, const c10::Stream& stream) const override {
    record_stream(pointer, stream);
  }

  double elapsedTime(void* start, void* end, c10::DeviceIndex) const override {
    double milliseconds = elapsed_ms(*static_cast<TimedEvent*>(start), *static_cast<TimedEvent*>(end));
    TORCH_CHECK(!std::isnan(milliseconds), "Both events must be completed before calculating elapsed time.");
    return milliseconds;
  }
};

}  // namespace simgpu

namespace at {

// Availability, allocators and generators. torch looks this class up by its name.
struct CUDAHooks final : CUDAHooksInterface {
  explicit CUDAHooks(CUDAHooksArgs) {}

  void init() const override {
    simgpu::driver.initialize();
  }

  bool isBuilt() const override {
    return true;
  }

  bool isAvailable() const override {
    return hasCUDA();
  }

  bool hasCUDA() const override {
    return deviceCount() > 0;
  }

  DeviceIndex deviceCount() const override {
    return simgpu::driver.device_count();
  }

  int getNumGPUs() const override {
    return deviceCount();
  }

  DeviceIndex getCurrentDevice() const override {
    return simgpu::current_device;
  }

  DeviceIndex current_device() const override {
    return simgpu::current_device;
  }

  bool hasPrimaryContext(DeviceIndex) const override {
    return simgpu::driver.is_initialized();
  }

  void deviceSynchronize(DeviceIndex index) const override {
    simgpu::synchronize_device(simgpu::cuda_device(index));
  }

  bool isPinnedPtr(const void* pointer) const override {
    return simgpu::is_pinned(pointer);
  }

  Allocator* getPinnedMemoryAllocator() const override {
    return &simgpu::pinned_allocator;
  }

  Allocator* getCUDADeviceAllocator() const override {
    return &simgpu::device_allocator;
  }

  const Generator& getDefaultGenerator(DeviceIndex index) const override {
    return simgpu::default_generator(index);
  }

  Generator getNewGenerator(DeviceIndex index) const override {
    return make_generator<simgpu::DeviceGenerator>(index);
  }

  long versionCUDART() const override {
    return 12080;
  }

  std::string showConfig() const override {
    return "  - Simulated GPU\n";
  }
};

// Replaces the hooks of a CUDA build. Call it once they are registered, or torch prints a warning.
inline void register_simulated_hooks() {
  C10_REGISTER_CLASS_WITH_PRIORITY(CUDAHooksRegistry, CUDAHooks, c10::REGISTRY_PREFERRED, CUDAHooks);
}

}  // namespace at
