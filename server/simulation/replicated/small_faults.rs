//! Scenarios for the descriptions of topics and for promotions.
