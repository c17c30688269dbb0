# One count of visits for the whole cluster, which survives its host. Try it: `make demo`.
name: counter

services:
  web:
    image: visits-web:1
    environment:
      NODE: "{{.Node.Hostname}}"
    x-stack-ingress:
      - {host: counter.test, port: 8080, tls: internal}
    volumes:
      - total:/data
    stop_grace_period: 1s

volumes:
  total:
    x-stack-standby: {failover: auto, mode: sync, size: 128M}
