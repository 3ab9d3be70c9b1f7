"""What dbgrains learns about the process that it runs in, and how that process ends.

signals, pid1                intercept signals, also in the first process of a container
process_memory               the memory that it uses, and its limit
web_worker, request_scope    the web server that has started it, and the request that is running
"""
