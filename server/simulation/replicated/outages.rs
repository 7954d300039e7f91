//! Consumers read on while a partition is below its minimum ISR size.
