# A small image with only the statically linked command and CA certificates. Build it from the repository root:
#
#   docker build -f packaging/Dockerfile -t leasehold .
#   docker run --rm -e LEASEHOLD_STORE=redis://db:6379 leasehold ls
#
# `run` needs a command to run: copy the program into your own image,
#
#   COPY --from=leasehold /leasehold /usr/local/bin/leasehold
#   ENV LEASEHOLD_LOCAL_STORE=deny
#
# and write ENTRYPOINT ["leasehold", "run", "NAME", "--"] there. Without that variable, a container that lacks
# LEASEHOLD_STORE would lock a private file under `docker run --init`, and exclude nobody.
FROM rust:1.100-bookworm AS build
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates musl-tools && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
RUN scripts/build-static && cp target/*-linux-musl/dist/leasehold /leasehold

FROM scratch
COPY --from=build /leasehold /leasehold
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
USER 65534:65534
ENTRYPOINT ["/leasehold"]
