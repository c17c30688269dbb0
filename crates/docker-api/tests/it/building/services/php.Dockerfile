# 8080 / hello from PHP 8
FROM debian:test
RUN apt-get update && apt-get install -y --no-install-recommends php-cli
WORKDIR /srv
COPY <<"END" index.php
hello from PHP <?= PHP_MAJOR_VERSION ?>
END
CMD ["php", "-S", "0.0.0.0:8080"]
