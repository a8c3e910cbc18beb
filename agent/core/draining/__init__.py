"""Empties a node that is to go, without taking down a Service or losing data."""
