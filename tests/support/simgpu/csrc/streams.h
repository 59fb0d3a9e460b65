// Streams, and the order that CUDA guarantees between their kernels.
//
// Every kernel runs as soon as it is launched. Vector clocks record which kernels a real GPU would have had to finish
// by then, so a missing synchronization is found without the race having to occur.
#pragma once

#include <c10/core/Stream.h>

#include <chrono>
#include <cmath>

#include "driver.h"
#include "reporting.h"

namespace simgpu {

constexpr int kPoolSize = 32;                     // torch hands out this many streams per GPU, and then reuses them
constexpr int kStreamsPerDevice = 1 + kPoolSize;  // stream 0 is the default stream
constexpr int kMaxStreams = kMaxDevices * kStreamsPerDevice;

// Numbers the streams of all GPUs consecutively.
using StreamIndex = int;

// Identifies a kernel by its stream and its position there, starting at 1.
struct Launch {
  StreamIndex stream;
  uint32_t position;
};

// For each stream, the position up to which its kernels are known to have finished. An event is such a clock.
class VectorClock {
 public:
  bool includes(Launch launch) const {
    return positions_[launch.stream] >= launch.position;
  }

  Launch latest(StreamIndex stream) const {
    return {stream, positions_[stream]};
  }

  Launch advance(StreamIndex stream) {
    return {stream, ++positions_[stream]};
  }

  void merge(const VectorClock& other) {
    for (StreamIndex stream = 0; stream < kMaxStreams; stream++) {
      if (other.positions_[stream] > positions_[stream]) {
        positions_[stream] = other.positions_[stream];
      }
    }
  }

 private:
  uint32_t positions_[kMaxStreams] = {};
};

inline VectorClock stream_clocks[kMaxStreams];  // what precedes the next kernel of each stream
inline VectorClock host_clock;                  // what the host has waited for, which precedes all later kernels

inline thread_local c10::DeviceIndex current_device = 0;
inline thread_local c10::StreamId current_stream_ids[kMaxDevices] = {};

// Returns the GPU with this index, or the current GPU for -1.
inline c10::Device cuda_device(c10::DeviceIndex index = -1) {
  return c10::Device(c10::kCUDA, index < 0 ? current_device : index);
}

inline StreamIndex stream_index(c10::Stream stream) {
  return stream.device_index() * kStreamsPerDevice + stream.id();
}

inline StreamIndex current_stream(c10::Device device) {
  c10::DeviceIndex index = cuda_device(device.index()).index();
  return index * kStreamsPerDevice + current_stream_ids[index];
}

inline std::string stream_name(StreamIndex stream) {
  return c10::str("stream ", stream % kStreamsPerDevice, " of cuda:", stream / kStreamsPerDevice);
}

inline Launch launch_kernel(StreamIndex stream) {
  driver.initialize();
  count_backward_kernel();
  StateLock lock(state_mutex);
  counters.kernels++;
  return stream_clocks[stream].advance(stream);
}

// Returns the clock of an event that is recorded on `stream` now.
inline VectorClock record_event(StreamIndex stream) {
  StateLock lock(state_mutex);
  return stream_clocks[stream];
}

// What a `torch.Event` points to. Kernels run at once, so the host's time of recording it is also the GPU's.
struct TimedEvent : VectorClock {
  Launch launch;
  std::chrono::steady_clock::time_point time;
};

inline TimedEvent record_timed_event(StreamIndex stream) {
  StateLock lock(state_mutex);
  Launch launch = stream_clocks[stream].advance(stream);  // so that no earlier wait includes the event
  return {stream_clocks[stream], launch, std::chrono::steady_clock::now()};
}

// Returns the milliseconds between two events, or NaN if the host can't know that the GPU has reached both.
inline double elapsed_ms(const TimedEvent& start, const TimedEvent& end) {
  StateLock lock(state_mutex);
  if (!host_clock.includes(start.launch) || !host_clock.includes(end.launch)) {
    return NAN;
  }
  return std::chrono::duration<double, std::milli>(end.time - start.time).count();
}

inline void wait_event(StreamIndex stream, const VectorClock& event) {
  StateLock lock(state_mutex);
  stream_clocks[stream].merge(event);
}

inline void wait_stream(StreamIndex stream, StreamIndex other) {
  if (stream != other) {
    wait_event(stream, record_event(other));
  }
}

// Returns whether `launch` is certain to finish before the next kernel of `stream`. Requires `state_mutex`.
inline bool happens_before(Launch launch, StreamIndex stream) {
  return stream_clocks[stream].includes(launch) || host_clock.includes(launch);
}

}  // namespace simgpu
