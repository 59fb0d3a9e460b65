// Loads the libtorch_cuda.so of a CUDA build without its kernels, so that the dispatcher has those of the CPU build.
//
// The library registers its kernels while it is loaded, and they can't be removed afterward. This file becomes a
// library that depends on it, so the dynamic linker binds its calls to the definition below. Libraries that were loaded
// earlier, or are loaded later, still call torch's definition.

namespace torch {

// These are declared here because <torch/library.h> compiles slowly.
class CppFunction;
enum class _RegisterOrVerify;

class Library {
  Library& _impl(const char* name, CppFunction&& kernel, _RegisterOrVerify mode) &;
};

Library& Library::_impl(const char*, CppFunction&&, _RegisterOrVerify) & {
  return *this;
}

}  // namespace torch
