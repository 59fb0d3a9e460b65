// The host's waits for the GPU, and the non-blocking copies that they complete.
#pragma once

#include <ATen/core/Tensor.h>

#include <cstring>
#include <list>

#include "streams.h"

namespace simgpu {

// A non-blocking copy from or to pinned memory that the host hasn't waited for.
struct PendingCopy {
  at::Tensor pinned;
  at::Tensor values;  // what was copied
  Launch launch;
  bool is_to_host;
};

inline auto& pending_copies = *new std::list<PendingCopy>;

// Fills memory with bytes that read as NaN in every floating-point type, and as -1 in signed integers.
inline void poison(void* data, size_t num_bytes) {
  if (num_bytes) {
    std::memset(data, 0xff, num_bytes);
  }
}

// Makes a copy that has already run look unfinished: the destination of a copy to the host is invalid until then.
inline void defer_copy(const at::Tensor& pinned, Launch launch, bool is_to_host) {
  PendingCopy copy{pinned, pinned.clone(), launch, is_to_host};
  if (is_to_host) {
    poison(pinned.data_ptr(), pinned.nbytes());
  }
  StateLock lock(state_mutex);
  pending_copies.push_back(std::move(copy));
}

// Completes the pending copies in one direction that `clock` includes.
inline void complete_copies(const VectorClock& clock, bool is_to_host) {
  std::list<PendingCopy> completed;  // freeing a tensor may take the GIL, so they must outlive the lock
  std::string hazard;
  {
    StateLock lock(state_mutex);
    for (auto next = pending_copies.begin(); next != pending_copies.end();) {
      auto copy = next++;
      if (copy->is_to_host != is_to_host || !clock.includes(copy->launch)) {
        continue;
      }
      void* pinned = copy->pinned.data_ptr();
      if (is_to_host) {
        std::memcpy(pinned, copy->values.data_ptr(), copy->values.nbytes());
      } else if (std::memcmp(pinned, copy->values.data_ptr(), copy->values.nbytes()) != 0) {
        hazard = "pinned memory was overwritten while a non-blocking copy to the GPU may still read it";
      }
      completed.splice(completed.end(), pending_copies, copy);
    }
  }
  report_hazard(hazard);
}

// Lets the host know that the kernels before `event` have finished, as a successful query does.
inline void observe_event(const VectorClock& event) {
  {
    StateLock lock(state_mutex);
    host_clock.merge(event);
  }
  complete_copies(event, /*is_to_host=*/false);
  complete_copies(event, /*is_to_host=*/true);
}

inline void synchronize_event(const VectorClock& event) {
  {
    StateLock lock(state_mutex);
    counters.host_waits++;
    thread_host_waits++;
  }
  call_handler(host_wait_handler, "");
  observe_event(event);
}

inline void synchronize_stream(StreamIndex stream) {
  synchronize_event(record_event(stream));
}

inline void synchronize_device(c10::Device device) {
  VectorClock all_streams;
  for (int id = 0; id < kStreamsPerDevice; id++) {
    all_streams.merge(record_event(device.index() * kStreamsPerDevice + id));
  }
  synchronize_event(all_streams);
}

}  // namespace simgpu
