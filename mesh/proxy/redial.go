package proxy

import (
	"context"
	"net/netip"
	"slices"
	"sync"
	"time"

	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/mesh/intention"
)

const (
	redialPause, redialTimeout = time.Second, 2 * time.Second
	// failedFor is how recent a failure must be to be redialled. It equals deadFor in mesh/capture.
	failedFor = 10 * time.Minute
	maxFailed = 64
)

// failedDial is the last predial or redial to an address, if the destination did not accept it.
type failedDial struct {
	to   netip.AddrPort
	conn *conn
	at   time.Time
}

// noteDial keeps the newest failures. A success deletes the address's failure.
func (all *predials) noteDial(d failedDial, failed bool) {
	all.mu.Lock()
	defer all.mu.Unlock()
	all.failed = slices.DeleteFunc(all.failed, func(old failedDial) bool { return old.to == d.to })
	if failed {
		all.failed = append(all.failed, d)
	}
	if len(all.failed) > maxFailed {
		all.failed = slices.Delete(all.failed, 0, 1)
	}
}

func (all *predials) failures() []failedDial {
	all.mu.Lock()
	defer all.mu.Unlock()
	return slices.Clone(all.failed)
}

// Redial takes the place of Predial while the agent is away, until stop is called. It keeps dialling each address
// whose last predial has failed, until that address accepts.
//
// The pod's rules refuse the program's connects to such an address, so that a client still goes on to its next one.
// They watch these dials, so a server that starts is reached after the next dial. The program has not made these
// calls, so they are not recorded and carry no data.
func (p *Proxy) Redial(ctx context.Context) (stop func()) {
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		// A predial to a silent address outlasts the queue, so its failure can arrive after the first round.
		begun := map[netip.AddrPort]bool{}
		for {
			for _, d := range p.predials.failures() {
				if !begun[d.to] && p.cfg.Now().Sub(d.at) < failedFor {
					begun[d.to] = true
					running.Go(func() { p.redial(ctx, d) })
				}
			}
			if !retry.Sleep(ctx, redialPause) {
				return
			}
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

func (p *Proxy) redial(ctx context.Context, d failedDial) {
	// An intention may have changed since the failure. No further answer arrives while the agent is away.
	if o := d.conn.outside(); o != nil {
		if answer, err := p.ask(d.to, nil, 0); err == nil {
			o.setAnswer(answer, p.cfg.Now())
		}
	}

	for d.conn.decide(p.state.Load(), nil, p.cfg.Now()).Verdict != intention.Denied {
		s, err := d.conn.newSocket(ctx, d.to.String(), redialTimeout)
		d.at = p.cfg.Now()
		p.predials.noteDial(d, err != nil)
		if err == nil {
			s.reset()
			return
		}
		if !retry.Sleep(ctx, redialPause) {
			return
		}
	}
}
