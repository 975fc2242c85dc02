package agent

import (
	"context"
	"fmt"

	"countersign.io/countersign/agent/internal/cache"
	"countersign.io/countersign/agent/internal/fault"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/telemetry/trace"
)

// renew renews a workload with fresh evidence from the first of its callers that can be attested. A caller that no
// longer attests as this workload loses its stream.
func (a *Agent) renew(ctx context.Context, w *cache.Workload) {
	ctx, span := a.cfg.Tracer.Sample(ctx, "agent.renew", trace.Internal, trace.ID{})
	defer func() { span.End(nil) }()
	for _, s := range a.cache.StreamsOf(w) {
		actx, cancel := context.WithTimeout(ctx, attestTimeout)
		wl, err := identify(actx, s.Attest)
		cancel()
		switch {
		case ctx.Err() != nil:
			return
		case err != nil && fault.Transient(err):
			a.log.Warn("could not re-attest a process to renew its SVID: trying another process of the same "+
				"workload, or retrying later",
				"error", err)
			continue
		case err != nil:
			a.cache.EndStream(s, fault.Denied(err))
			continue
		}
		err = checkEvidence(&wl.Evidence)
		if wl.Key != w.Caller {
			err = errMoved()
		}
		if err != nil {
			wl.Wipe()
			a.cache.EndStream(s, err)
			continue
		}
		if a.cache.AwaitsNewToken(w, wl.Evidence.Token, a.clock.Now()) {
			wl.Wipe()
			return
		}
		if f := a.cache.BeginRenewal(w); f != nil {
			f.Renewal, span = span, nil
			a.launch(ctx, a.renewals, w, f, wl.Evidence)
		}
		wl.Wipe()
		return
	}
}

// errMoved ends the stream of a caller that is another workload now, such as a process that has executed another
// program.
func errMoved() error {
	return fmt.Errorf("%w: the calling process now attests as a different workload than when it opened this stream. "+
		"Reconnect to the Workload API",
		identity.ErrUnavailable)
}
