// Device memory, and the detection of unordered accesses to it.
#pragma once

#include <ATen/EmptyTensor.h>
#include <ATen/core/Tensor.h>
#include <c10/core/CPUAllocator.h>

#include <bitset>
#include <map>
#include <vector>

#include "synchronization.h"

namespace simgpu {

// Device pointers are host pointers with this bit set, so dereferencing one is a segmentation fault on x86-64 and ARM.
constexpr uintptr_t kDevicePointerBit = uintptr_t{1} << 55;

inline void* to_device_pointer(void* pointer) {
  return pointer ? reinterpret_cast<void*>(reinterpret_cast<uintptr_t>(pointer) | kDevicePointerBit) : nullptr;
}

inline void* to_host_pointer(const void* pointer) {
  return reinterpret_cast<void*>(reinterpret_cast<uintptr_t>(pointer) & ~kDevicePointerBit);
}

// A kernel's use of the bytes [begin, end) of an allocation.
struct Access {
  size_t begin;
  size_t end;
  Launch launch;
  bool is_write;
  const char* kernel;

  bool conflicts_with(const Access& other) const {
    return begin < other.end && other.begin < end && (is_write || other.is_write);
  }

  // Returns whether every race with `earlier` would also be a race with this access.
  bool supersedes(const Access& earlier) const {
    bool covers = begin <= earlier.begin && earlier.end <= end;
    return covers && launch.stream == earlier.launch.stream && (is_write || !earlier.is_write);
  }

  std::string describe() const {
    return c10::str(kernel, is_write ? " writes on " : " reads on ", stream_name(launch.stream));
  }
};

struct Allocation {
  c10::DataPtr memory;
  size_t num_bytes;
  StreamIndex stream;  // the caching allocator reuses freed memory on this stream at once
  std::vector<Access> accesses;
  std::bitset<kMaxStreams> recorded_streams;
};

// By stream, the other streams' last uses of its freed memory. It must wait for them before it allocates again.
inline auto& freed_accesses = *new std::map<StreamIndex, std::map<StreamIndex, Access>>;

inline std::string describe_early_free(StreamIndex owner, const Access& access) {
  return c10::str("missing record_stream: memory of ", stream_name(owner), " was freed while ", access.describe());
}

// If the current stream follows a use, the owner can still wait for that stream in time, as FSDP2's streams do.
inline void free_allocation(void* context) {
  std::unique_ptr<Allocation> allocation(static_cast<Allocation*>(context));
  StreamIndex owner = allocation->stream;
  StreamIndex current = current_stream(cuda_device(owner / kStreamsPerDevice));
  std::string hazard;
  {
    StateLock lock(state_mutex);
    counters.allocated_bytes -= allocation->num_bytes;
    for (const Access& access : allocation->accesses) {
      if (happens_before(access.launch, owner) || allocation->recorded_streams[access.launch.stream]) {
        continue;
      }
      if (!happens_before(access.launch, current)) {
        hazard = describe_early_free(owner, access);
        continue;
      }
      Access& last = freed_accesses[owner][access.launch.stream];
      if (last.launch.position < access.launch.position) {
        last = access;
      }
    }
  }
  report_hazard(hazard);
}

// Returns the allocation that `pointer` owns, or null if it only borrows its memory.
inline Allocation* find_allocation(const c10::DataPtr& pointer) {
  return pointer.get_deleter() == free_allocation ? static_cast<Allocation*>(pointer.get_context()) : nullptr;
}

// Reports a hazard if `stream` could now reuse freed memory that another stream still uses.
inline void check_reuse(StreamIndex stream) {
  std::string hazard;
  {
    StateLock lock(state_mutex);
    for (const auto& [other, access] : freed_accesses[stream]) {
      if (!happens_before(access.launch, stream)) {
        hazard = describe_early_free(stream, access) + ", and is reused";
      }
    }
    freed_accesses[stream].clear();
  }
  report_hazard(hazard);
}

// Turns host memory into an allocation on the current stream of `device`.
inline c10::DataPtr make_allocation(c10::DataPtr memory, size_t num_bytes, c10::Device device) {
  driver.initialize();
  void* pointer = to_device_pointer(memory.get());
  StreamIndex stream = current_stream(device);
  check_reuse(stream);
  auto* allocation = new Allocation{std::move(memory), num_bytes, stream};
  StateLock lock(state_mutex);
  // The caching allocator may return memory that any earlier kernel of this stream still uses.
  Launch previous = stream_clocks[stream].latest(stream);
  allocation->accesses.push_back({0, num_bytes, previous, /*is_write=*/true, "an earlier kernel"});
  counters.allocated_bytes += num_bytes;
  counters.peak_bytes = std::max(counters.peak_bytes, counters.allocated_bytes);
  return {pointer, allocation, free_allocation, device};
}

inline c10::DataPtr allocate_poisoned(size_t num_bytes) {
  c10::DataPtr memory = c10::GetCPUAllocator()->allocate(num_bytes);
  poison(memory.get(), num_bytes);
  return memory;
}

struct DeviceAllocator final : c10::Allocator {
  c10::DataPtr allocate(size_t num_bytes) override {
    return make_allocation(allocate_poisoned(num_bytes), num_bytes, cuda_device());
  }

  void copy_data(void* destination, const void* source, size_t num_bytes) const override {
    std::memcpy(to_host_pointer(destination), to_host_pointer(source), num_bytes);
  }
};

inline auto& device_allocator = *new DeviceAllocator;

inline void record_stream(const c10::DataPtr& pointer, c10::Stream stream) {
  if (Allocation* allocation = find_allocation(pointer)) {
    StateLock lock(state_mutex);
    allocation->recorded_streams.set(stream_index(stream));
  }
}

// Records that a kernel uses `tensor`, and reports a hazard if that races with a kernel of another stream.
//
// A tensor with gaps counts as using all bytes from its first element to its last.
inline void record_access(const at::Tensor& tensor, bool is_write, Launch launch, const char* kernel) {
  if (tensor.numel() == 0) {
    return;
  }
  size_t begin = tensor.storage_offset() * tensor.itemsize();
  size_t end = at::detail::computeStorageNbytes(
      tensor.sizes(), tensor.strides(), tensor.itemsize(), tensor.storage_offset());
  TORCH_CHECK(end <= tensor.storage().nbytes(), "CUDA error: an illegal memory access was encountered in ", kernel);
  Allocation* allocation = find_allocation(tensor.storage().data_ptr());
  if (!allocation) {
    return;
  }
  Access access{begin, end, launch, is_write, kernel};
  std::string hazard;
  {
    StateLock lock(state_mutex);
    std::vector<Access>& accesses = allocation->accesses;
    size_t num_kept = 0;
    for (const Access& earlier : accesses) {
      if (access.conflicts_with(earlier) && !happens_before(earlier.launch, launch.stream)) {
        hazard = c10::str("data race: ", access.describe(), " what ", earlier.describe());
      }
      if (!host_clock.includes(earlier.launch) && !access.supersedes(earlier)) {
        accesses[num_kept++] = earlier;
      }
    }
    accesses.resize(num_kept);
    accesses.push_back(access);
  }
  report_hazard(hazard);
}

// Implements `UntypedStorage.resize_`, with which FSDP frees and restores its unsharded parameters.
inline void resize_storage(c10::StorageImpl& storage, size_t num_bytes) {
  c10::DataPtr resized = make_allocation(allocate_poisoned(num_bytes), num_bytes, storage.device());
  if (size_t num_kept = std::min(num_bytes, storage.nbytes())) {
    device_allocator.copy_data(resized.get(), storage.data(), num_kept);
  }
  storage.set_data_ptr_noswap(std::move(resized));
  storage.set_nbytes(num_bytes);
}

}  // namespace simgpu
