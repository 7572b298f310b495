#!/usr/bin/perl
# The program of every job: work.pl NAME TASK STEPS OUTPUT [INPUT]
#
# It copies INPUT and then writes one line for each step. OUTPUT is a file, `+FILE` to append, or `-`. With the OUTPUT `serve` it is a
# server of such lines, and with the INPUT `service` it gets its lines from that server.
# Like most programs it never syncs, and ignores the errors of its writes. Its process name shows its progress to the witness.
use strict;

my ($name, $task, $steps, $output, $input) = @ARGV;
my $nonce = sprintf "%03x", rand 4096;
my $PAUSE_S = 0.25;
$SIG{PIPE} = "IGNORE";

sub show { $0 = sprintf "~%s%s%s%d", $name, $task, $nonce, $_[0] % 10000 }
sub pause { select undef, undef, undef, $PAUSE_S }
sub line { "$name $_[0] $_[1];" x 20 . "\n" }

# The delay lets the witness see the program, so that a missing input does not count as a failed start.
sub fail { warn "work.pl: $_[0]\n"; sleep 3; exit 1 }

sub receive {
    vec(my $readable, fileno $_[0], 1) = 1;
    select($readable, undef, undef, 10) > 0 and sysread $_[0], my $data, 4096 or return "";
    return $data;
}

sub serve {
    require IO::Socket::INET;
    my $listener = IO::Socket::INET->new(LocalAddr => "127.0.0.1:8080", Listen => 16, ReuseAddr => 1, Timeout => $PAUSE_S) or fail "listen: $!";
    for (my $step = 1; ; show $step++) {
        my $client = $listener->accept or next;
        print $client line($1, $2) if receive($client) =~ /^(\w) (\d+)\n/;
    }
}

sub request {
    require IO::Socket::INET;
    for (; ; pause) {
        my $server = IO::Socket::INET->new(PeerAddr => "$name.xos.internal:8080", Timeout => 10) or next;
        print $server "$task $_[0]\n";
        my $answer = receive $server;
        return $answer if $answer =~ /\n/;
    }
}

show 0;
serve if $output eq "serve";
if ($output ne "-") {
    my $mode = $output =~ s/^\+// ? ">>" : ">";
    open STDOUT, $mode, $output or fail "$output: $!";
}
$| = 1;
if ($input and $input ne "service") {
    open my $file, "<", $input or fail "$input: $!";
    print <$file>;
}
for my $step (1 .. $steps) {
    show $step;
    pause;
    print $input eq "service" ? request($step) : line($task, $step);
}
