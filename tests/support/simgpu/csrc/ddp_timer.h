// The timer for the statistics of `DistributedDataParallel`. That of a CUDA build calls CUDA's runtime directly.
#pragma once

#include <torch/csrc/distributed/c10d/reducer_timer.hpp>

namespace simgpu {

class DdpTimer : public c10d::Timer {
 public:
  std::optional<int64_t> measureDifference(Event, Event) override {
    return std::nullopt;
  }
};

inline void register_ddp_timer() {
  auto create = [](c10::Device) { return std::make_unique<DdpTimer>(); };
  c10d::TimerRegistry()->Register(c10::kCUDA, create, c10::REGISTRY_PREFERRED);
}

}  // namespace simgpu
