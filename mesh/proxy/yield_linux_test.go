package proxy

import (
	"os"
	"runtime"
	"sync/atomic"
	"testing"

	"golang.org/x/sys/unix"
)

// BenchmarkYield reports how much CPU time a busy goroutine takes on one core before another one sees its data.
func BenchmarkYield(b *testing.B) {
	all, err := newSockets()
	if err != nil {
		b.Fatal(err)
	}
	defer all.close()
	cpu := func() int64 {
		var t unix.Timespec
		_ = unix.ClockGettime(unix.CLOCK_PROCESS_CPUTIME_ID, &t)
		return t.Nano()
	}
	for name, yield := range map[string]func(){"eventfd": all.yield, "Gosched": runtime.Gosched} {
		b.Run(name, func(b *testing.B) {
			defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
			r, w, err := os.Pipe()
			if err != nil {
				b.Fatal(err)
			}
			defer w.Close()
			var seen atomic.Bool
			go func() {
				defer r.Close()
				for {
					if _, err := r.Read(make([]byte, 1)); err != nil {
						return
					}
					seen.Store(true)
				}
			}()
			begin := cpu()
			for b.Loop() {
				if _, err := w.Write([]byte{0}); err != nil {
					b.Fatal(err)
				}
				for !seen.Swap(false) {
					yield()
				}
			}
			b.ReportMetric(float64(cpu()-begin)/1e3/float64(b.N), "cpu-us/op")
		})
	}
}
