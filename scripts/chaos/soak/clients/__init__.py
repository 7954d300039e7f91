"""The librdkafka clients. Each module except `common` is a program, as load.py describes."""
