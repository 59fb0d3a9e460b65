// Random number generators. Like CUDA's, their state is a seed and an offset, but they draw other numbers.
#pragma once

#include <ATen/CPUGeneratorImpl.h>
#include <ATen/EmptyTensor.h>
#include <c10/util/hash.h>

#include "streams.h"

namespace simgpu {

class DeviceGenerator final : public c10::GeneratorImpl {
 public:
  explicit DeviceGenerator(c10::DeviceIndex index)
      : GeneratorImpl(c10::Device(c10::kCUDA, index), c10::DispatchKeySet(c10::DispatchKey::CUDA)) {}

  // Advances the offset, and returns the CPU generator from which one kernel draws.
  at::Generator next_cpu_generator() {
    std::lock_guard<std::mutex> lock(mutex_);
    state_.offset += 4;  // CUDA's offsets are multiples of 4
    return at::detail::createCPUGenerator(c10::twang_mix64(c10::twang_mix64(state_.seed) + state_.offset));
  }

  uint64_t current_seed() const override {
    return state_.seed;
  }

  void set_current_seed(uint64_t seed) override {
    state_ = {seed, 0};
  }

  uint64_t seed() override {
    set_current_seed(c10::detail::getNonDeterministicRandom(/*is_cuda=*/true));
    return state_.seed;
  }

  uint64_t get_offset() const override {
    return state_.offset;
  }

  void set_offset(uint64_t offset) override {
    state_.offset = offset;
  }

  c10::intrusive_ptr<c10::TensorImpl> get_state() const override {
    at::TensorBase bytes = at::detail::empty_cpu({sizeof(State)}, c10::kByte);
    std::memcpy(bytes.data_ptr(), &state_, sizeof(State));
    return bytes.getIntrusivePtr();
  }

  void set_state(const c10::TensorImpl& bytes) override {
    at::detail::check_rng_state(bytes);
    TORCH_CHECK(bytes.numel() == sizeof(State), "RNG state is wrong size");
    std::memcpy(&state_, bytes.data(), sizeof(State));
  }

 private:
  struct State {
    uint64_t seed;
    uint64_t offset;
  };

  DeviceGenerator* clone_impl() const override {
    auto* clone = new DeviceGenerator(device().index());
    clone->state_ = state_;
    return clone;
  }

  State state_ = {c10::default_rng_seed_val, 0};
};

// Returns a GPU's default generator. cuda_bindings.py replaces it with the one in `torch.cuda.default_generators`.
inline at::Generator& default_generator(c10::DeviceIndex index) {
  static auto* const generators = new at::Generator[kMaxDevices];
  index = cuda_device(index).index();
  StateLock lock(state_mutex);
  if (!generators[index].defined()) {
    generators[index] = at::make_generator<DeviceGenerator>(index);
  }
  return generators[index];
}

}  // namespace simgpu
