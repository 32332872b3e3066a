"""Compares our workers with the stock ones: gunicorn's with 16 threads, and uvicorn's."""
