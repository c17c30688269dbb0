# 8080 / hello from Perl
FROM debian:test
COPY --chmod=755 <<"END" /usr/local/bin/serve
#!/usr/bin/perl
use strict;
use IO::Socket::INET;
my $server = IO::Socket::INET->new(LocalPort => 8080, Listen => 5, ReuseAddr => 1) or die $!;
while (my $client = $server->accept) {
    my $line = <$client>;
    print $client "HTTP/1.0 200 OK\r\n\r\nhello from Perl\n";
    close $client;
}
END
CMD ["serve"]
