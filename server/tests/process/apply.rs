//! `corelog apply` and `corelog export`.
