# An ordinary Compose project. `stack deploy` and `docker compose up` both run it as it is.
name: guestbook

services:
  proxy:
    image: nginx:1.27
    ports: ["8080:80"]
    # HTTPS on every host. With a public name, remove `tls` to get a certificate from Let's Encrypt.
    x-stack-ingress:
      - {host: guestbook.test, port: 80, tls: internal}
    volumes:
      - ./nginx:/etc/nginx/conf.d:ro
      - ./static:/usr/share/nginx/html
    depends_on:
      web: {condition: service_healthy}
    restart: unless-stopped

  web:
    build: ./web
    init: true
    entrypoint: /entrypoint.sh
    command: ["python", "app.py"]
    environment:
      DATABASE_PASSWORD: ${DATABASE_PASSWORD:?choose a password for the database}
    volumes:
      - ./entrypoint.sh:/entrypoint.sh
    healthcheck:
      test: ["CMD", "python", "-c", "import socket; socket.create_connection(('127.0.0.1', 8000))"]
      start_period: 2m
      start_interval: 1s
    deploy:
      replicas: 2
    restart: unless-stopped

  db:
    image: postgres:18
    environment:
      POSTGRES_PASSWORD: ${DATABASE_PASSWORD:?choose a password for the database}
    volumes:
      - ./data:/var/lib/postgresql
      - ./initdb:/docker-entrypoint-initdb.d
    healthcheck:
      test: ["CMD", "pg_isready", "-h", "127.0.0.1"]
      start_period: 2m
      start_interval: 1s
    restart: unless-stopped
