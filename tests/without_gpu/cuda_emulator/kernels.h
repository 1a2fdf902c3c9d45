// Runs the CPU's kernels on device tensors, with CUDA's rules for devices, and counts what would make the host wait.
#pragma once

#include <ATen/core/dispatch/Dispatcher.h>
#include <c10/core/CPUAllocator.h>
#include <c10/util/ScopeExit.h>

#include <set>

#include "memory.h"
#include "random.h"

namespace emulator {
using at::Tensor;
using Names = const std::set<std::string_view>;

// Their CUDA kernels read a size, a value or a status on the host.
Names ALWAYS_WAIT = {
    "aten::_local_scalar_dense", "aten::equal",        "aten::nonzero",    "aten::masked_select",
    "aten::bincount",            "aten::_unique",      "aten::_unique2",   "aten::unique_dim",
    "aten::unique_consecutive",  "aten::_linalg_eigh", "aten::linalg_eig", "aten::unique_dim_consecutive",
    "aten::_linalg_svd",         "aten::linalg_lstsq", "aten::_ctc_loss",  "aten::_ctc_loss_backward",
    "aten::embedding_renorm_",
};
Names INDEXING = {"aten::index", "aten::_index_put_impl_"};
Names READ_VALUE_ON_HOST = {"aten::masked_fill_", "aten::index_fill_"};

bool is_on_device(const IValue& value) { return value.isTensor() && value.toTensor().is_cuda(); }

bool indexing_waits(const std::string& name, ArrayRef<IValue> arguments) {
  int num_indices = 0, num_masks = 0;
  for (const IValue& index : arguments[1].toListRef()) {
    if (!index.isTensor() || !index.toTensor().defined()) continue;
    if (!is_on_device(index)) return true;
    num_indices++;
    num_masks += index.toTensor().scalar_type() == kBool || index.toTensor().scalar_type() == kByte;
  }
  if (name == "aten::index" || is_on_device(arguments[2])) return num_masks > 0;
  bool is_masked_fill = num_masks == 1 && num_indices == 1 && !arguments[3].toBool();
  return !is_masked_fill;  // otherwise the value is copied to the device
}

bool waits(const std::string& name, ArrayRef<IValue> arguments) {
  if (INDEXING.contains(name)) return indexing_waits(name, arguments);
  if (READ_VALUE_ON_HOST.contains(name)) return is_on_device(arguments.back());
  if (name == "aten::repeat_interleave") return arguments[1].isNone();  // output_size
  if (name == "aten::histc") return arguments[2].toScalar().toDouble() == arguments[3].toScalar().toDouble();
  return ALWAYS_WAIT.contains(name);
}

bool is_written(const Argument& argument) { return argument.alias_info() && argument.alias_info()->isWrite(); }

bool may_be_on_host(const std::string& name, const Argument& argument, const Tensor& tensor) {
  if (INDEXING.contains(name) && argument.name() == "indices") return true;
  if (name.starts_with("aten::_ctc_loss")) return argument.name().ends_with("lengths");
  if (name.starts_with("aten::_fused") || name.starts_with("aten::_amp")) return argument.name() == "lr";
  return tensor.dim() == 0 && !is_written(argument);
}

// From the first element to the last, with the gaps between them.
void access(const TensorImpl& tensor, bool writes, const std::string& name) {
  if (!tensor.numel()) return;
  size_t offset = tensor.storage_offset();
  size_t end = at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize(), offset);
  access(*tensor.storage().unsafeGetStorageImpl(), {offset * tensor.itemsize(), end, writes}, name);
}

Tensor tensor_over(Storage storage, const Tensor& like) {
  DispatchKeySet keys(storage.device().is_cuda() ? DispatchKey::CUDA : DispatchKey::CPU);
  auto tensor = at::detail::make_tensor<TensorImpl>(std::move(storage), keys, like.dtype());
  tensor.unsafeGetTensorImpl()->set_sizes_and_strides(like.sizes(), like.strides(), like.storage_offset());
  tensor._set_conj(like.is_conj());
  tensor._set_neg(like.is_neg());
  return tensor;
}

void replace_tensors(IValue& value, const std::function<Tensor(const Tensor&)>& replace) {
  if (value.isTensor() && value.toTensor().defined()) {
    value = replace(value.toTensor());
  } else if (value.isTensorList() || value.isOptionalTensorList()) {
    auto list = value.toList().copy();
    for (size_t i = 0; i < list.size(); i++) {
      IValue element = list.get(i);
      replace_tensors(element, replace);
      list.set(i, element);
    }
    value = list;
  }
}

// CPU tensors over the memory of the device tensors of one kernel.
class HostViews {
  const std::string name;
  std::map<StorageImpl*, Storage> storages;
  std::vector<std::pair<Tensor, Tensor>> views;
  impl::ExcludeDispatchKeyGuard below{autograd_dispatch_keyset_with_ADInplaceOrView | autocast_dispatch_keyset};

 public:
  explicit HostViews(std::string name) : name(std::move(name)) { shared.kernels++; }

  Tensor of(const Tensor& tensor, bool writes) {
    if (!tensor.is_cuda()) return tensor;
    access(*tensor.unsafeGetTensorImpl(), writes, name);
    for (auto& [known, view] : views)
      if (known.is_same(tensor)) return view;
    auto* own = tensor.storage().unsafeGetStorageImpl();
    auto& storage = storages[own];
    if (!storage) storage = Storage({}, own->nbytes(), {host_address(own->data()), kCPU}, GetCPUAllocator(), true);
    return views.emplace_back(tensor, tensor_over(storage, tensor)).second;
  }

  // A kernel may resize its `out` arguments.
  void write_back() {
    for (auto& [own, storage] : storages) {
      if (storage.data() == host_address(own->data())) continue;
      resize(*own, storage.nbytes());
      device_memory.copy_data(own->mutable_data(), storage.data(), storage.nbytes());
      access(*own, {0, own->nbytes(), true}, name);
    }
    for (auto& [tensor, view] : views)
      if (tensor.sizes() != view.sizes() || tensor.strides() != view.strides())
        tensor.unsafeGetTensorImpl()->set_sizes_and_strides(view.sizes(), view.strides(), view.storage_offset());
  }

  Tensor on_device(const Tensor& result) {
    TORCH_CHECK_NOT_IMPLEMENTED(result.layout() == kStrided && !result.is_nested(), "the emulator lacks ", name);
    if (result._is_zerotensor()) return on_device(result.new_zeros(result.sizes()));  // it has no memory
    for (auto& [tensor, view] : views)
      if (result.is_same(view)) return tensor;
    for (auto& [tensor, view] : views)
      if (result.is_alias_of(view)) return tensor_over(tensor.storage(), result);
    Storage storage({}, result.storage().nbytes(), &device_memory, true);
    device_memory.copy_data(storage.mutable_data(), result.storage().data(), storage.nbytes());
    auto tensor = tensor_over(storage, result);
    access(*tensor.unsafeGetTensorImpl(), true, name);
    return tensor;
  }
};

// Also right for device tensors if the kernel touches no data, as that of a view.
void call_cpu_kernel(const OperatorHandle& op, Stack* stack) {
  op.redispatchBoxed(DispatchKeySet(DispatchKey::CPU), stack);
}

void call_random_kernel(const OperatorHandle& op, Stack* stack) {
  auto generator = default_generators[current_device];
  auto next_seed = [&] { return at::check_generator<DeviceGenerator>(generator)->next_seed(); };
  if (auto index = op.schema().argumentIndexWithName("generator")) {
    IValue& argument = torch::jit::peek(*stack, *index, op.schema().arguments().size());
    if (argument.isGenerator()) generator = argument.toGenerator();
    argument = at::detail::createCPUGenerator(next_seed());
    return call_cpu_kernel(op, stack);
  }
  auto borrowed = at::detail::getDefaultCPUGenerator();
  auto restore = make_scope_exit([&, state = borrowed.get_state()] { borrowed.set_state(state); });
  borrowed.set_current_seed(next_seed());
  call_cpu_kernel(op, stack);
}

void run_kernel(const OperatorHandle& op, Stack* stack) {
  const auto& schema = op.schema();
  const auto& name = schema.name();
  const bool host_waits = waits(name, torch::jit::last(*stack, schema.arguments().size()));
  HostViews views(name);
  std::optional<Device> device;
  auto value = stack->end() - schema.arguments().size();
  for (const auto& argument : schema.arguments()) {
    if (value->isDevice()) device = Device(kCUDA, Guard::index_of(std::exchange(*value, Device(kCPU)).toDevice()));
    replace_tensors(*value++, [&](const Tensor& tensor) {
      if (tensor.is_cuda() && !device) device = tensor.device();
      TORCH_CHECK(tensor.is_cuda() ? tensor.device() == device : may_be_on_host(name, argument, tensor),
                  "Expected all tensors to be on the same device, but ", argument.name(), " of ", name, " is on ",
                  tensor.device(), " and others are on ", device.value_or(kCUDA));
      return views.of(tensor, is_written(argument));
    });
  }
  OptionalDeviceGuard guard(device);
  op.hasTag(at::Tag::nondeterministic_seeded) ? call_random_kernel(op, stack) : call_cpu_kernel(op, stack);
  views.write_back();
  if (host_waits) wait_for_stream(current_stream(current_device), name.c_str());
  for (auto result = stack->end() - schema.returns().size(); result != stack->end(); result++)
    replace_tensors(*result, [&](const Tensor& tensor) { return views.on_device(tensor); });
}

Tensor& copy(Tensor& target, const Tensor& source, bool non_blocking) {
  HostViews views("aten::copy_");
  auto copy_data = [&] { views.of(target, true).copy_(views.of(source, false)); };
  if (target.is_cuda() == source.is_cuda() || !target.numel()) {
    copy_data();
    return target;
  }
  const bool to_host = source.is_cuda();
  const Tensor& host = to_host ? target : source;
  DeviceGuard guard((to_host ? source : target).device());
  (to_host ? shared.bytes_to_host : shared.bytes_to_device) += target.nbytes();
  auto* data = (char*)host.const_data_ptr();
  // torch copies a tensor with gaps through pageable memory.
  const bool is_asynchronous = non_blocking && is_pinned(data) && host.is_non_overlapping_and_dense();
  finish_transfers_if([&](const Transfer& earlier) { return earlier.overlaps(data, host.nbytes()); });
  copy_data();
  if (is_asynchronous) start_transfer(data, host.nbytes(), to_host);
  else wait_for_stream(current_stream(current_device), to_host ? "copy to the host" : "copy to the device");
  return target;
}

Tensor empty(IntArrayRef sizes, std::optional<ScalarType> dtype, std::optional<Layout>, std::optional<Device> device,
             std::optional<bool> pinned, std::optional<MemoryFormat> format) {
  TORCH_CHECK(!pinned.value_or(false), "Only dense CPU tensors can be pinned");
  OptionalDeviceGuard guard(device);
  DispatchKeySet keys(DispatchKey::CUDA);
  return at::detail::empty_generic(sizes, &device_memory, keys, dtype_or_default(dtype), format);
}

Tensor empty_strided(IntArrayRef sizes, IntArrayRef strides, std::optional<ScalarType> dtype, std::optional<Layout>,
                     std::optional<Device> device, std::optional<bool> pinned) {
  TORCH_CHECK(!pinned.value_or(false), "Only dense CPU tensors can be pinned");
  OptionalDeviceGuard guard(device);
  DispatchKeySet keys(DispatchKey::CUDA);
  return at::detail::empty_strided_generic(sizes, strides, &device_memory, keys, dtype_or_default(dtype));
}

void grow_storage(const Tensor& tensor) {
  auto size =
      at::detail::computeStorageNbytes(tensor.sizes(), tensor.strides(), tensor.itemsize(), tensor.storage_offset());
  if (size > tensor.storage().nbytes()) resize(*tensor.storage().unsafeGetStorageImpl(), size);
}

const Tensor& resize_tensor(const Tensor& tensor, IntArrayRef sizes, std::optional<MemoryFormat> format) {
  if (tensor.sizes() != sizes) {
    tensor.unsafeGetTensorImpl()->set_sizes_contiguous(sizes);
    grow_storage(tensor);
  }
  if (format) tensor.unsafeGetTensorImpl()->empty_tensor_restride(*format);
  return tensor;
}

Tensor& set_storage(Tensor& tensor, Storage storage, int64_t offset, IntArrayRef sizes, IntArrayRef strides) {
  TORCH_CHECK(storage.device() == tensor.device(), "Attempted to set the storage of a tensor on device \"",
              tensor.device(), "\" to a storage on different device \"", storage.device(), "\"");
  auto* impl = tensor.unsafeGetTensorImpl();
  impl->set_storage_keep_dtype(std::move(storage));
  impl->set_storage_offset(offset);
  if (tensor.sizes() == sizes && (strides.empty() || tensor.strides() == strides)) return tensor;
  strides.empty() ? impl->set_sizes_contiguous(sizes) : impl->set_sizes_and_strides(sizes, strides);
  grow_storage(tensor);
  return tensor;
}

Tensor& set_empty_storage(Tensor& tensor) {
  DeviceGuard guard(tensor.device());
  return set_storage(tensor, Storage({}, 0, &device_memory, true), 0, {0}, {});
}

}  // namespace emulator
