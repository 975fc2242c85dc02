package upstream

import (
	"context"
	"crypto/x509"
	"errors"
	"testing"
	"testing/synctest"
	"time"

	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/task/probe"
)

func TestProbesDoNotRepeatARejectedSVID(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		var c Countersign
		rejected := identity.ErrUnauthenticated
		for _, step := range []struct {
			name, svid       string
			after            time.Duration
			answer           error
			realWork, paused bool
		}{
			{name: "a missing entry", answer: identity.ErrDenied},
			{name: "the first rejection", answer: rejected},
			{name: "the same SVID", answer: rejected, paused: true},
			{name: "after the pause", after: probe.RejectionPause, answer: rejected},
			{name: "a new SVID", svid: "new", answer: rejected},
			{name: "real work", svid: "new", realWork: true},
			{name: "after real work", svid: "new"},
		} {
			time.Sleep(step.after)
			svid, paused := &x509svid.SVID{Certificates: []*x509.Certificate{{Raw: []byte(step.svid)}}}, true
			call := func(ctx context.Context) error {
				return c.unlessPaused(ctx, svid, func() error {
					paused = false
					return step.answer
				})
			}

			var err error
			if step.realWork {
				err = call(t.Context())
			} else {
				_, err = probe.Once(t.Context(), call)
			}
			if paused != step.paused || errors.Is(err, probe.Certain) != errors.Is(step.answer, rejected) {
				t.Errorf("%s: got %v, paused = %t; want %t, and a warning at once only for a rejection",
					step.name, err, paused, step.paused)
			}
		}
	})
}
