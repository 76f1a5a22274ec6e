// The autograd engine asks the driver for contexts, streams and events in C++. These classes answer instead.

#include <ATen/detail/CUDAHooksInterface.h>
#include <c10/core/impl/DeviceGuardImplInterface.h>

using namespace c10;

namespace {

// torch's fake guard goes on keeping each thread's current device.
const impl::DeviceGuardImplInterface *fake;

struct Guard : impl::NoOpDeviceGuardImpl<DeviceType::CUDA> {
  Device getDevice() const override { return fake->getDevice(); }
  Device exchangeDevice(Device device) const override { return fake->exchangeDevice(device); }
  void setDevice(Device device) const override { fake->setDevice(device); }
  void uncheckedSetDevice(Device device) const noexcept override { fake->uncheckedSetDevice(device); }
  DeviceIndex deviceCount() const noexcept override { return fake->deviceCount(); }
  Stream getStream(Device device) const noexcept override { return Stream(Stream::DEFAULT, device); }
  Stream getDefaultStream(Device device) const override { return getStream(device); }
  Stream exchangeStream(Stream stream) const noexcept override { return stream; }
  void record(void **, const Stream &, const DeviceIndex, const EventFlag) const override {}
  void block(void *, const Stream &) const override {}
};

struct Hooks : at::CUDAHooksInterface {
  void init() const override {}
  bool isBuilt() const override { return true; }
  bool hasPrimaryContext(DeviceIndex) const override { return false; }
};

}  // namespace

extern "C" void install() {
  fake = impl::getDeviceGuardImpl(DeviceType::CUDA);
  impl::registerDeviceGuard(DeviceType::CUDA, new Guard);
  new (const_cast<at::CUDAHooksInterface *>(&at::detail::getCUDAHooks())) Hooks;  // torch has no setter for them.
}
