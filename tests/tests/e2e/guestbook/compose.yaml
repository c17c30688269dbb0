# Stand-ins for the official images of examples/guestbook, from Debian's packages: tests have no access to Docker Hub.
name: images
services:
  postgres: {image: "postgres:18", build: {context: ., target: postgres}}
  nginx: {image: "nginx:1.27", build: {context: ., target: nginx}}
  python: {image: "python:3.13-slim", build: {context: ., target: python}}
