FROM debian:test AS postgres
ENV PATH=/pg:/usr/sbin:/usr/bin:/sbin:/bin PGDATA=/var/lib/postgresql/18/docker
COPY start-postgres /
VOLUME /var/lib/postgresql
STOPSIGNAL SIGINT
ENTRYPOINT ["/start-postgres"]

FROM debian:test AS nginx
RUN rm /etc/nginx/sites-enabled/default
STOPSIGNAL SIGQUIT
CMD ["nginx", "-g", "daemon off;"]

FROM debian:test AS python
ENV PIP_NO_INDEX=1 PIP_FIND_LINKS=/wheels PIP_BREAK_SYSTEM_PACKAGES=1
RUN ln -s python3 /usr/bin/python
# Two steps without changes give the same layer twice, as in many official images.
WORKDIR /tmp
WORKDIR /usr
