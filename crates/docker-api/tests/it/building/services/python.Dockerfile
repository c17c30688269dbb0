# 8000 /index.html hello from Python
FROM debian:test
ENV PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
RUN apt-get update && apt-get install -y --no-install-recommends python3 && rm -rf /var/lib/apt/lists/*
RUN useradd --create-home app
WORKDIR /home/app
USER app
COPY --chown=app <<END index.html
hello from Python
END
EXPOSE 8000
CMD ["python3", "-m", "http.server", "8000"]
