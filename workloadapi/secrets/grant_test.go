package secrets

import (
	"context"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/identity"
)

const firstID, secondID, thirdID = "spiffe://example.org/w", "spiffe://example.org/2", "spiffe://example.org/3"

// followWithThreeIDs follows a name for a workload that has all three IDs. keep leaves it only some of them.
func (r *rig) followWithThreeIDs(name string) (w *watcher, keep func(ids ...string)) {
	updates := make(chan *identity.Update)
	identities := func(ctx context.Context, send func(*identity.Update) error) error {
		for {
			select {
			case u := <-updates:
				if err := send(u); err != nil {
					return err
				}
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	}
	keep = func(ids ...string) {
		u := &identity.Update{}
		for _, id := range ids {
			u.SVIDs = append(u.SVIDs, identity.X509SVID{ID: spiffeid.RequireFromString(id), NotAfter: r.svidEnd})
		}
		updates <- u
		synctest.Wait()
	}

	w = &watcher{r: r}
	go r.Watch(r.t.Context(), as("w"), identities, Request{Names: []string{name}},
		func(changed []State) error {
			r.with(func() { w.last = changed[0] })
			return nil
		})
	keep(firstID, secondID, thirdID)
	time.Sleep(time.Minute)
	return w, keep
}

func TestSecretStaysWhileAReaderDoes(t *testing.T) {
	away := status.Error(codes.Unavailable, "away")
	for name, c := range map[string]struct {
		readers []string
		down    error
		refused bool
		reads   int
		value   string
		err     error
	}{
		"another ID goes":              {readers: []string{firstID}, value: "one"},
		"another ID goes in an outage": {readers: []string{firstID}, down: away, value: "one"},
		"one of two readers goes":      {readers: []string{secondID, thirdID}, down: away, value: "one"},
		"the last goes and is refused": {readers: []string{secondID}, refused: true, reads: 1, err: identity.ErrDenied},
		"the last goes in an outage":   {readers: []string{secondID}, down: away, reads: 1, err: identity.ErrDenied},
		"the last goes and is allowed": {readers: []string{secondID}, reads: 1, value: "one"},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(r *rig) {
				r.readers = c.readers
				r.put("a", "one", 0)
				w, keep := r.followWithThreeIDs("a")
				w.want("one", nil)

				if c.refused {
					r.put("a", "", 0)
				}
				r.with(func() { r.down, r.readers, r.reads = c.down, []string{firstID}, 0 })
				keep(firstID, thirdID)
				w.want(c.value, c.err)
				if r.reads != c.reads {
					r.t.Errorf("the loss has caused %d reads, want %d", r.reads, c.reads)
				}
			})
		})
	}
}

func TestLossOfADeniedIDBringsTheSecret(t *testing.T) {
	bubble(t, func(r *rig) {
		w, keep := r.followWithThreeIDs("a")
		w.want("", identity.ErrDenied)
		r.put("a", "one", 0)
		keep(firstID)
		w.want("one", nil)
	})
}

func TestLoginEndsWithTheIDThatItWasMadeFor(t *testing.T) {
	bubble(t, func(r *rig) {
		r.reader, r.readers = secondID, []string{secondID}
		w, keep := r.followWithThreeIDs("database/shop")
		r.with(func() { r.reader, r.readers = firstID, []string{firstID, secondID} })
		r.tell("database/shop")
		w.want("lease1", nil)

		r.with(func() { r.down = status.Error(codes.Unavailable, "away") })
		keep(firstID, secondID)
		w.want("lease1", nil)
		keep(firstID)
		w.want("", identity.ErrDenied)
	})
}

func TestReadThatBeganBeforeALoss(t *testing.T) {
	away := status.Error(codes.Unavailable, "away")
	for name, c := range map[string]struct {
		reader       string
		down         error
		first, later string // the value after that read, and after the next one; empty: withdrawn
	}{
		"the reader stays":               {reader: thirdID, first: "two", later: "two"},
		"the next read is refused":       {reader: secondID, first: "one"},
		"the next read is allowed":       {reader: secondID, first: "one", later: "two"},
		"it fails, and the next is fine": {reader: secondID, down: away, first: "one", later: "two"},
	} {
		t.Run(name, func(t *testing.T) {
			bubble(t, func(r *rig) {
				r.readers = []string{c.reader}
				r.put("a", "one", 0)
				w, keep := r.followWithThreeIDs("a")

				r.with(func() { r.slow, r.down = time.Second, c.down })
				r.put("a", "two", 0)
				r.tell("a")
				synctest.Wait()
				keep(firstID, thirdID)
				time.Sleep(time.Second)
				w.want(c.first, nil)

				r.with(func() { r.slow, r.down, r.readers = 0, nil, []string{thirdID} })
				r.put("a", c.later, 0)
				time.Sleep(time.Second)
				if c.later == "" {
					w.want("", identity.ErrDenied)
				} else {
					w.want(c.later, nil)
				}
			})
		})
	}
}
