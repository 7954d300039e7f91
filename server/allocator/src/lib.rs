//! Installs the global allocator of the `corelog` binary.
//!
//! The compiler generates the entry points of all allocations in the crate that names the allocator. They are on the
//! data path, so they must not be in the package `corelog`, which a release build does not optimize. The broker's
//! library cannot name the allocator either, because the simulation and the fuzz targets have their own.

use corelog_broker::http_memory::MeasuredAllocator;

#[global_allocator]
static ALLOCATOR: MeasuredAllocator = MeasuredAllocator;
