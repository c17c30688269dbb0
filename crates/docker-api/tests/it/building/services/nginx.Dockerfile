# 80 / hello from nginx
FROM debian:test
RUN apt-get update && apt-get install -y --no-install-recommends nginx-light \
    && ln -sf /dev/stdout /var/log/nginx/access.log && ln -sf /dev/stderr /var/log/nginx/error.log
COPY <<END /var/www/html/index.html
hello from nginx
END
EXPOSE 80
STOPSIGNAL SIGQUIT
CMD ["nginx", "-g", "daemon off;"]
