// The process-wide state of the CUDA driver: the visible GPUs, initialization, and what a fork does to both.
#pragma once

#include <c10/util/Exception.h>
#include <pthread.h>

#include <algorithm>
#include <cstdlib>
#include <mutex>

namespace simgpu {

constexpr int kMaxDevices = 8;

// Guards all shared state of the simulator. It is recursive because freeing a tensor takes it too.
//
// Shared containers are allocated with `new` and never destroyed, since tensors outlive static destructors.
inline std::recursive_mutex state_mutex;
using StateLock = std::lock_guard<std::recursive_mutex>;

// Returns the number of the SIMGPU_COUNT GPUs that CUDA_VISIBLE_DEVICES currently lists.
inline int count_visible_devices() {
  const char* count = std::getenv("SIMGPU_COUNT");
  int installed = std::min(count ? std::atoi(count) : 1, kMaxDevices);
  const char* list = std::getenv("CUDA_VISIBLE_DEVICES");
  if (!list) {
    return installed;
  }
  int visible = 0;
  while (visible < installed) {
    char* end = nullptr;
    long index = std::strtol(list, &end, 10);
    if (end == list || index < 0 || index >= installed) {
      break;  // CUDA ignores the list from the first invalid entry on
    }
    visible++;
    list = *end == ',' ? end + 1 : end;
  }
  return visible;
}

class Driver {
 public:
  // Reads CUDA_VISIBLE_DEVICES for the last time, as `cuInit` does. Forked children can't use a GPU afterward.
  void initialize() {
    TORCH_CHECK(!is_in_bad_fork_, "CUDA error: initialization error (the driver was initialized before the fork)");
    if (!is_initialized_) {
      device_count_ = count_visible_devices();
      is_initialized_ = true;
    }
  }

  int device_count() const {
    return is_initialized_ ? device_count_ : count_visible_devices();
  }

  bool is_initialized() const {
    return is_initialized_;
  }

  bool is_in_bad_fork() const {
    return is_in_bad_fork_;
  }

  void after_fork_in_child() {
    is_in_bad_fork_ = is_initialized_;
  }

 private:
  int device_count_ = 0;
  bool is_initialized_ = false;
  bool is_in_bad_fork_ = false;
};

inline Driver driver;

// Holds `state_mutex` across every fork, so that the child inherits consistent state.
inline void register_fork_handlers() {
  auto before = [] { state_mutex.lock(); };
  auto in_parent = [] { state_mutex.unlock(); };
  auto in_child = [] {
    new (&state_mutex) std::recursive_mutex;  // the child's thread isn't the owner, so it can't unlock
    driver.after_fork_in_child();
  };
  pthread_atfork(before, in_parent, in_child);
}

}  // namespace simgpu
