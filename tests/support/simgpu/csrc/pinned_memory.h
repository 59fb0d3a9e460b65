// Pinned host memory, which is ordinary memory whose address ranges are known.
#pragma once

#include <ATen/core/CachingHostAllocator.h>

#include <map>

#include "device_memory.h"

namespace simgpu {

inline auto& pinned_ranges = *new std::map<uintptr_t, size_t>;  // the size at each start address

inline void register_pinned(const void* pointer, size_t num_bytes) {
  StateLock lock(state_mutex);
  pinned_ranges[reinterpret_cast<uintptr_t>(pointer)] = num_bytes;
}

inline void unregister_pinned(const void* pointer) {
  StateLock lock(state_mutex);
  pinned_ranges.erase(reinterpret_cast<uintptr_t>(pointer));
}

inline bool is_pinned(const void* pointer) {
  auto address = reinterpret_cast<uintptr_t>(pointer);
  StateLock lock(state_mutex);
  auto next = pinned_ranges.upper_bound(address);
  if (next == pinned_ranges.begin()) {
    return false;
  }
  auto [start, num_bytes] = *std::prev(next);
  return address < start + num_bytes;
}

struct PinnedAllocator final : at::HostAllocator {
  c10::DataPtr allocate(size_t num_bytes) override {
    driver.initialize();
    auto* memory = new c10::DataPtr(allocate_poisoned(num_bytes));
    register_pinned(memory->get(), num_bytes);
    return {memory->get(), memory, deallocate, c10::Device(c10::kCPU)};
  }

  static void deallocate(void* context) {
    auto* memory = static_cast<c10::DataPtr*>(context);
    unregister_pinned(memory->get());
    delete memory;
  }

  void copy_data(void* destination, const void* source, size_t num_bytes) const override {
    default_copy_data(destination, source, num_bytes);
  }

  // A pending copy keeps its tensor alive, so no event is needed.
  bool record_event(void*, void*, c10::Stream) override {
    return true;
  }

  at::HostStats get_stats() override {
    return {};
  }

  void empty_cache() override {}
  void reset_accumulated_stats() override {}
  void reset_peak_stats() override {}
};

inline auto& pinned_allocator = *new PinnedAllocator;

}  // namespace simgpu
