//! Each request version gets only the error codes that its clients know.
