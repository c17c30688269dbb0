# A web service on every host that has room, and one worker. Try it: `make demo`.
name: visits

services:
  web:
    image: visits-web:1
    environment:
      GREETING: ${GREETING:-hello}
      NODE: "{{.Node.Hostname}}"
    ports:
      - "8080:8080"
    x-stack-ingress:
      - {host: visits.test, port: 8080, tls: internal}
    volumes:
      - counts:/data
    healthcheck:
      test: ["CMD", "/visits-web", "healthy"]
      interval: 2s
      timeout: 2s
      retries: 3
      start_period: 10s
      start_interval: 200ms
    stop_grace_period: 2s
    deploy:
      replicas: 3
      update_config:
        parallelism: 1
        order: start-first
      resources:
        limits:
          cpus: "0.5"
          memory: 64M
        reservations:
          memory: 16M

  worker:
    image: visits-worker:1
    environment:
      EVERY: "2"
    stop_grace_period: 1s
    deploy:
      replicas: 1

volumes:
  # Each host counts its own visits, and a replica on a new host may begin at zero.
  counts:
    x-stack-when-lost: start-empty
