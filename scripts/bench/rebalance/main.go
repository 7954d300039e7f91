// Implements rebalance.sh: starts both brokers, runs trials on each in alternation, and writes the results.
package main

import (
	"flag"
	"fmt"
	"os"
	"os/signal"
	"path/filepath"
	"runtime"
	"strings"
	"syscall"
	"time"
)

// options are the settings of a run, documented in rebalance.sh.
type options struct {
	corelog, libs, out, data, commit, hold    string
	members, partitions, rounds, events, nice int
	session, quiet, timeout                   time.Duration
	protocols                                 []string
}

var opt options

func seconds(name string, fallback int, usage string) func() time.Duration {
	value := flag.Float64(name, float64(fallback), usage+", in seconds")
	return func() time.Duration { return time.Duration(*value * float64(time.Second)) }
}

func parse() {
	flag.StringVar(&opt.corelog, "corelog", "", "the broker's binary")
	flag.StringVar(&opt.libs, "kafka-libs", "", "folder of Kafka's jars")
	flag.StringVar(&opt.out, "out", "", "results directory")
	flag.StringVar(&opt.data, "data", "", "directory for broker data")
	flag.StringVar(&opt.commit, "commit", "?", "commit of the binary")
	flag.StringVar(&opt.hold, "hold", "", "pause between trials while this file exists")
	flag.IntVar(&opt.members, "members", 200, "members of the group")
	flag.IntVar(&opt.partitions, "partitions", 400, "partitions of the topic")
	flag.IntVar(&opt.rounds, "rounds", 3, "trials per broker and protocol")
	flag.IntVar(&opt.events, "events", 3, "joins, leaves and kills per trial")
	flag.IntVar(&opt.nice, "nice", 0, "nice level to record in the report")
	session := seconds("session", 10, "session timeout")
	quiet := seconds("quiet", 7, "time without a change until the group counts as stable")
	timeout := seconds("timeout", 120, "maximum time for a group to become stable")
	brokers := flag.String("brokers", "corelog kafka", "brokers to run, in order")
	names := flag.String("protocols", strings.Join(protocolNames(), " "), "protocols to run")
	flag.Parse()
	opt.session, opt.quiet, opt.timeout = session(), quiet(), timeout()
	opt.protocols = strings.Fields(*names)
	for _, name := range opt.protocols {
		if _, known := protocols[name]; !known {
			fail("unknown protocol %s; expected one of: %s", name, strings.Join(protocolNames(), " "))
		}
	}
	for _, name := range strings.Fields(*brokers) {
		switch name {
		case "corelog":
			running = append(running, corelog())
		case "kafka":
			running = append(running, kafka())
		default:
			fail("unknown broker %s; expected corelog or kafka", name)
		}
	}
	if opt.members < 2 || opt.partitions <= opt.members {
		fail("need at least two members, and more partitions than members")
	}
}

// running lists the brokers that fail must stop.
var running []*broker

func fail(format string, arguments ...any) {
	fmt.Fprintf(os.Stderr, "rebalance: "+format+"\n", arguments...)
	for _, b := range running {
		b.stop()
	}
	os.Exit(1)
}

func main() {
	// The kernel kills the brokers when the thread that started them exits, so stay on the main thread.
	runtime.LockOSThread()
	parse()
	stop := make(chan os.Signal, 1)
	signal.Notify(stop, syscall.SIGINT, syscall.SIGTERM)
	go func() {
		fail("stopped by %v", <-stop)
	}()
	for _, dir := range []string{filepath.Join(opt.out, "raw"), opt.data} {
		if err := os.MkdirAll(dir, 0o755); err != nil {
			fail("%v", err)
		}
	}
	for _, b := range running {
		if err := b.start(); err != nil {
			fail("%v", err)
		}
	}
	environment()
	for _, b := range running {
		fmt.Printf("%s: warming up, not counted\n", b.name)
		(&trial{broker: b, protocol: opt.protocols[0], round: 0}).run()
	}
	var all []*trial
	for round := 1; round <= opt.rounds; round++ {
		for _, name := range opt.protocols {
			for _, b := range running {
				hold()
				t := &trial{broker: b, protocol: name, round: round}
				t.run()
				all = append(all, t)
				t.save()
			}
		}
	}
	for _, b := range running {
		b.stop()
	}
	if !report(all) {
		os.Exit(1)
	}
}

// hold waits while the -hold file exists.
func hold() {
	for opt.hold != "" {
		if _, err := os.Stat(opt.hold); err != nil {
			return
		}
		time.Sleep(2 * time.Second)
	}
}
