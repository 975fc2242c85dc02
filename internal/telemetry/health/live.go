package health

import (
	"fmt"
	"net/http"
	"sync"
	"time"
)

const (
	// deadlockAfter is far longer than a process that is short of CPU needs to say whether it is ready.
	deadlockAfter = 30 * time.Second
	// probeWait is how long a request waits for the probe. It is below the kubelet's default timeout.
	probeWait = 250 * time.Millisecond
)

// liveness answers /live. Its probe takes the locks that every decision needs and waits for nothing outside the
// process, so it hangs only in a deadlock. What the probe finds does not matter: a restart brings no leader back.
type liveness struct {
	probe func()

	mu    sync.Mutex
	began time.Time
	done  chan struct{} // of the one probe that runs; nil if none does
}

func (l *liveness) ServeHTTP(w http.ResponseWriter, _ *http.Request) {
	began, done := l.start()
	select {
	case <-done:
	case <-time.After(probeWait):
		if age := time.Since(began); age > deadlockAfter {
			http.Error(w, fmt.Sprintf("deadlocked for %v. Send SIGQUIT to stop the process and log its stack traces, "+
				"and include them in a bug report", age.Round(time.Second)), http.StatusServiceUnavailable)
			return
		}
	}
	fmt.Fprintln(w, "live")
}

// start returns the probe that runs, and starts one if there is none.
func (l *liveness) start() (began time.Time, done <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	if l.done == nil {
		l.began, l.done = time.Now(), make(chan struct{})
		go func() {
			l.probe()
			l.mu.Lock()
			defer l.mu.Unlock()
			close(l.done)
			l.done = nil
		}()
	}
	return l.began, l.done
}
