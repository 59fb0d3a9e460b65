// CPU tensors that share the memory of device tensors, so that torch's CPU kernels can do the arithmetic.
#pragma once

#include <ATen/core/ivalue.h>
#include <c10/util/FunctionRef.h>

#include "device_memory.h"

namespace simgpu {

// Replaces each defined tensor in an operator's argument or result, which may be a nested list.
inline void map_tensors(c10::IValue& value, c10::function_ref<at::Tensor(const at::Tensor&)> replace) {
  if (value.isTensor() && value.toTensor().defined()) {
    value = replace(value.toTensor());
  } else if (value.isList() && !value.isIntList() && !value.isSymIntList()) {
    c10::impl::GenericList list = value.toList().copy();
    for (size_t i = 0; i < list.size(); i++) {
      c10::IValue item = list.get(i);
      map_tensors(item, replace);
      list.set(i, std::move(item));
    }
    value = std::move(list);
  }
}

// Returns a tensor on `storage` with the dtype and geometry of `like`.
inline at::Tensor make_tensor(c10::Storage storage, c10::DispatchKey backend, const at::Tensor& like) {
  c10::DispatchKeySet keys(backend);
  at::Tensor tensor = at::detail::make_tensor<c10::TensorImpl>(std::move(storage), keys, like.dtype());
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  tensor._set_conj(like.is_conj());
  tensor._set_neg(like.is_neg());
  return tensor;
}

// Returns a host pointer to the memory of `storage` that keeps the storage alive.
inline c10::DataPtr borrow_memory(const c10::Storage& storage) {
  auto release = [](void* context) { delete static_cast<c10::Storage*>(context); };
  return {to_host_pointer(storage.data()), new c10::Storage(storage), release, c10::Device(c10::kCPU)};
}

// Translates the tensors of one operator call between the device and the host, preserving identity and aliasing.
class HostViews {
 public:
  // Returns the view of a device tensor, and any other tensor itself.
  at::Tensor to_host(const at::Tensor& tensor) {
    if (!tensor.is_cuda()) {
      return tensor;
    }
    for (const TensorPair& pair : tensors_) {
      if (pair.device.is_same(tensor)) {
        return pair.host;
      }
    }
    tensors_.push_back({tensor, make_tensor(host_storage(tensor.storage()), c10::DispatchKey::CPU, tensor)});
    return tensors_.back().host;
  }

  // Returns the device tensor for a kernel's result, which is either one of the views or a new tensor.
  at::Tensor to_device(const at::Tensor& result, c10::Device device) {
    for (const TensorPair& pair : tensors_) {
      if (pair.host.is_same(result)) {
        return pair.device;
      }
    }
    return make_tensor(device_storage(result.storage(), device), c10::DispatchKey::CUDA, result);
  }

  // Applies to the device tensors what a kernel did to the shapes and storages of their views, as for `out=`.
  void propagate_resizes() {
    for (StoragePair& pair : storages_) {
      if (pair.host.data() != to_host_pointer(pair.device.data())) {
        size_t num_bytes = pair.host.nbytes();
        pair.device.set_data_ptr_noswap(make_allocation(borrow_memory(pair.host), num_bytes, pair.device.device()));
        pair.device.set_nbytes(num_bytes);
      }
    }
    for (auto& [tensor, view] : tensors_) {
      c10::TensorImpl* impl = tensor.unsafeGetTensorImpl();
      c10::Storage storage = device_storage(view.storage(), tensor.device());
      if (!storage.is_alias_of(tensor.storage())) {
        impl->set_storage_keep_dtype(std::move(storage));
      }
      bool has_same_shape = tensor.sizes() == view.sizes() && tensor.strides() == view.strides();
      if (!has_same_shape || tensor.storage_offset() != view.storage_offset()) {
        impl->set_sizes_and_strides(view.sizes(), view.strides(), view.storage_offset());
      }
    }
  }

 private:
  struct TensorPair {
    at::Tensor device;
    at::Tensor host;
  };

  struct StoragePair {
    c10::Storage device;
    c10::Storage host;
  };

  static c10::Storage make_storage(c10::DataPtr memory, size_t num_bytes, c10::Allocator* allocator) {
    return c10::Storage(c10::Storage::use_byte_size_t(), num_bytes, std::move(memory), allocator, /*resizable=*/true);
  }

  c10::Storage host_storage(const c10::Storage& storage) {
    for (const StoragePair& pair : storages_) {
      if (pair.device.is_alias_of(storage)) {
        return pair.host;
      }
    }
    storages_.push_back({storage, make_storage(borrow_memory(storage), storage.nbytes(), c10::GetCPUAllocator())});
    return storages_.back().host;
  }

  c10::Storage device_storage(const c10::Storage& storage, c10::Device device) {
    for (const StoragePair& pair : storages_) {
      if (pair.host.is_alias_of(storage)) {
        return pair.device;
      }
    }
    c10::DataPtr memory = make_allocation(borrow_memory(storage), storage.nbytes(), device);
    storages_.push_back({make_storage(std::move(memory), storage.nbytes(), &device_allocator), storage});
    return storages_.back().device;
  }

  std::vector<TensorPair> tensors_;
  std::vector<StoragePair> storages_;
};

// Keeps autograd and autocast, which have already seen the call on the device, away from the work on the views.
struct BelowAutograd {
  c10::impl::ExcludeDispatchKeyGuard guard{
      c10::autocast_dispatch_keyset | c10::autograd_dispatch_keyset_with_ADInplaceOrView};
};

}  // namespace simgpu
