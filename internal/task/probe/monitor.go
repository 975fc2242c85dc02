package probe

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"math"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/internal/task/retry"
)

// patience is how long a check or a shutdown waits for running tries. A slower try shows in the next check.
const patience = time.Second

// Config is what a Monitor needs to run. All fields are required.
type Config struct {
	// List returns the present dependencies. It must not wait for the network.
	List func() []Dependency
	Now  func() time.Time // only for the times in results
	Log  *slog.Logger
}

// Monitor tries the dependencies of one member, each in a goroutine of its own. The zero value is ready for use. Used,
// Retry and Result also accept a nil Monitor.
type Monitor struct {
	// Speedup lets a test divide all pauses and Grace. Set it before Run.
	Speedup int

	changed  retry.Broadcast // the list may have changed
	progress retry.Broadcast // a try has ended, or the list was read

	mu       sync.Mutex // guards what follows, and the entries
	cfg      Config
	entries  map[ID]*entry // nil unless Run is running
	listings requests
}

// requests lets a caller wait for work that began after its request.
type requests struct{ made, served uint64 }

func (r requests) pending() bool { return r.served < r.made }

type entry struct {
	dependency Dependency
	result     Result
	tries      requests
	wake       retry.Signal
	stop       context.CancelFunc

	failingSince, due, earliest time.Time // by the monotonic clock
	tryingSince                 time.Time // zero between tries
}

func (e *entry) request() {
	e.tries.made++
	e.wake.Notify()
}

// update takes the dependency from a new list.
func (e *entry) update(d Dependency) {
	changed := e.dependency.Version != d.Version
	switch {
	case changed && d.OnDemand && e.result.State != StateFailing:
		e.earliest = time.Time{}
	case changed:
		e.request()
	case e.dependency.OnDemand != d.OnDemand:
		e.wake.Notify()
	}
	e.dependency = d
}

// Run tries the dependencies until ctx ends.
func (m *Monitor) Run(ctx context.Context, cfg Config) {
	m.mu.Lock()
	m.cfg, m.entries = cfg, map[ID]*entry{}
	m.mu.Unlock()
	var followers sync.WaitGroup
	followers.Go(func() { m.followList(ctx, &followers) })
	<-ctx.Done()
	m.mu.Lock()
	m.entries = nil
	m.mu.Unlock()
	// A call to a file system or an HSM cannot be cancelled, and must not keep the member from stopping.
	stopped := make(chan struct{})
	go func() {
		followers.Wait()
		close(stopped)
	}()
	retry.SleepOrWake(context.WithoutCancel(ctx), patience, stopped)
}

// Changed says that Config.List may return something new. It does not block.
func (m *Monitor) Changed() { m.changed.Notify() }

func (m *Monitor) followList(ctx context.Context, followers *sync.WaitGroup) {
	for ctx.Err() == nil {
		changed := m.changed.Changed()
		m.readList(ctx, followers)
		// Nothing announces that the file of a rejected credential was replaced, or that OnDemand has changed.
		retry.SleepOrWake(ctx, Interval/time.Duration(max(m.Speedup, 1)), changed)
	}
}

func (m *Monitor) readList(ctx context.Context, followers *sync.WaitGroup) {
	defer m.progress.Notify()
	m.mu.Lock()
	serves := m.listings.made
	m.mu.Unlock()
	list := m.cfg.List()

	m.mu.Lock()
	defer m.mu.Unlock()
	if ctx.Err() != nil {
		return
	}
	former := m.entries
	m.entries, m.listings.served = map[ID]*entry{}, serves
	for _, d := range list {
		e := former[d.ID]
		delete(former, d.ID)
		if e == nil {
			ctx, stop := context.WithCancel(ctx)
			e = &entry{
				dependency: d, result: Result{ID: d.ID, State: StateNotTried}, wake: retry.NewSignal(), stop: stop,
			}
			if !d.OnDemand {
				e.request()
			}
			followers.Go(func() { m.follow(ctx, e) })
		}
		e.update(d)
		m.entries[d.ID] = e
	}
	for _, e := range former {
		e.stop()
	}
}

// follow tries one dependency whenever that is due or requested.
func (m *Monitor) follow(ctx context.Context, e *entry) {
	for ctx.Err() == nil {
		m.mu.Lock()
		wait := time.Until(e.due)
		if e.dependency.OnDemand && e.result.State != StateFailing {
			wait = math.MaxInt64
		}
		if wait <= 0 && !e.tries.pending() {
			e.tries.made++
		}
		tries, try := e.tries, e.dependency.Try
		m.mu.Unlock()
		if tries.pending() {
			m.try(ctx, e, try, tries.made)
		} else {
			retry.SleepOrWake(ctx, wait, e.wake)
		}
	}
}

func (m *Monitor) try(ctx context.Context, e *entry, try func(context.Context) error, serves uint64) {
	defer m.progress.Notify()
	began := time.Now()
	m.mu.Lock()
	e.tryingSince = began
	m.mu.Unlock()
	hung := time.AfterFunc(Grace, func() {
		m.mu.Lock()
		defer m.mu.Unlock()
		if e.tries.served < serves {
			m.record(e, began, fmt.Errorf("there was no answer within %v", Grace))
		}
	})
	defer hung.Stop()
	found, err := Once(ctx, try)

	m.mu.Lock()
	defer m.mu.Unlock()
	e.tries.served, e.result.Found, e.tryingSince = serves, found, time.Time{}
	if ctx.Err() == nil {
		m.record(e, began, err)
	}
}

// record stores the outcome of a try or a real use, and schedules the next try. The caller holds mu.
func (m *Monitor) record(e *entry, began time.Time, err error) {
	r, now, speedup := &e.result, time.Now(), max(m.Speedup, 1)
	switch {
	case err == nil:
		r.State, r.LastSuccess = StateOK, m.cfg.Now()
	case errors.Is(err, NotVerified):
		r.State = StateNotVerified
	case r.State != StateFailing:
		r.State, r.FailingSince, e.failingSince = StateFailing, m.cfg.Now().Add(began.Sub(now)), began
	}
	r.Err = err
	var failingFor time.Duration
	if r.State == StateFailing {
		failingFor = now.Sub(e.failingSince) * time.Duration(speedup)
		certain := e.dependency.Local || errors.Is(err, Certain) || errors.Is(err, Rejected)
		if (certain || failingFor >= Grace) && !r.Lasting {
			m.cfg.Log.Warn("a dependency of this member is failing", "kind", r.Kind, "name", r.Name, "error", err)
			r.Lasting = true
		}
	} else {
		if r.Lasting {
			m.cfg.Log.Info("a dependency of this member has recovered", "kind", r.Kind, "name", r.Name)
		}
		r.Lasting, r.FailingSince = false, time.Time{}
	}
	due, earliest := pauses(*r, failingFor)
	e.due, e.earliest = now.Add(due/time.Duration(speedup)), now.Add(earliest/time.Duration(speedup))
}

// Used counts a real use as a try. Pass a success only if it needed all the credentials and rights that Try tests. A
// use whose caller has given up says nothing about the dependency, so it is ignored.
func (m *Monitor) Used(ctx context.Context, id ID, err error) {
	if ctx.Err() != nil || Active(ctx) {
		return
	}
	m.with(id, func(e *entry) {
		m.record(e, time.Now(), err)
		if err != nil { // the next try is due sooner
			e.wake.Notify()
		}
	})
}

// Retry has a dependency tried at once, even after a rejection. It is for when a real use suggests that the result is
// out of date.
func (m *Monitor) Retry(id ID) { m.with(id, (*entry).request) }

// Accepted says that a real use has got past authentication, so a failing dependency is tried again early. It is for a
// use that shows less than Used requires.
func (m *Monitor) Accepted(id ID) {
	m.with(id, func(e *entry) {
		switch {
		case errors.Is(e.result.Err, Rejected):
			e.request()
		case e.result.State == StateFailing && e.earliest.Before(e.due): // frequent uses must not each cause a try
			e.due = e.earliest
			e.wake.Notify()
		}
	})
}

// Result returns what is known about one dependency. That is nothing if the member does not have it.
func (m *Monitor) Result(id ID) (r Result) {
	m.with(id, func(e *entry) { r = e.result })
	return r
}

func (m *Monitor) with(id ID, f func(*entry)) {
	if m == nil {
		return
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if e := m.entries[id]; e != nil {
		f(e)
	}
}

// Results returns what is known about all dependencies, ordered by kind and name. It does not wait.
func (m *Monitor) Results() (all []Result) {
	m.mu.Lock()
	defer m.mu.Unlock()
	for _, e := range m.entries {
		all = append(all, e.result)
	}
	slices.SortFunc(all, func(a, b Result) int {
		return cmp.Or(cmp.Compare(a.Kind, b.Kind), cmp.Compare(a.Name, b.Name))
	})
	return all
}

// Renew is Results for a check. It first has the local dependencies tried, and those whose results are not fresh.
func (m *Monitor) Renew(ctx context.Context) []Result {
	ctx, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	m.mu.Lock()
	m.listings.made++
	listing := m.listings.made
	m.mu.Unlock()
	m.Changed() // a file with a credential may have been replaced
	m.await(ctx, &m.listings, listing)

	awaited := map[*entry]uint64{}
	m.mu.Lock()
	for _, e := range m.entries {
		if outdated := !e.tries.pending() && !time.Now().Before(e.earliest); outdated || e.dependency.Local {
			e.request()
		}
		if e.tryingSince.IsZero() || time.Since(e.tryingSince) < patience { // a hung try must not slow every check
			awaited[e] = e.tries.made
		}
	}
	m.mu.Unlock()
	for e, request := range awaited {
		m.await(ctx, &e.tries, request)
	}
	return m.Results()
}

// await returns when a request has been served, or ctx has ended.
func (m *Monitor) await(ctx context.Context, r *requests, request uint64) {
	for {
		progress := m.progress.Changed()
		m.mu.Lock()
		done := r.served >= request || m.entries == nil
		m.mu.Unlock()
		if done {
			return
		}
		select {
		case <-progress:
		case <-ctx.Done():
			return
		}
	}
}
