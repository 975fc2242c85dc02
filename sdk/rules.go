package sdk

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"github.com/spiffe/go-spiffe/v2/svid/x509svid"

	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh/intention"
	"countersign.io/countersign/mesh/proxy"
	"countersign.io/countersign/mesh/proxy/feed"
)

// rules stands between the agent and the proxy, so that the program's own list can never replace the agent's word.
type rules struct {
	*proxy.Proxy
	fromAgent  chan struct{} // closed once an agent has set or withdrawn rules
	onIdentity func()        // called when the agent has sent or withdrawn the SVID

	mu     sync.Mutex
	spoken bool // fromAgent is closed
}

func (r *rules) SetIdentity(svid *x509svid.SVID, bundles *x509bundle.Set) {
	r.onIdentity()
	r.Proxy.SetIdentity(svid, bundles)
}

func (r *rules) SetRules(to spiffeid.ID, set *intention.Set, validUntil time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.spoken {
		r.spoken = true
		close(r.fromAgent)
	}
	r.Proxy.SetRules(to, set, validUntil)
}

// await returns once the Workload can serve. Only the answer Unimplemented means that the agent has no intentions.
func (r *rules) await(ctx context.Context, agent *feed.Client, c *Config) error {
	var s *feed.State
	var none feed.Fault
	if !agent.Await(ctx, func(now *feed.State) bool {
		s = now
		return s.Identity == none && r.Ready() == nil &&
			(c.ClientOnly || s.Rules == none || s.Rules.Reason == feed.FaultOldAgent)
	}) {
		f := cmp.Or(s.Identity, s.Rules)
		if err := r.Ready(); f == none && err != nil {
			f.Reason = err.Error()
		}
		return fmt.Errorf("%s: %w", strings.TrimSuffix(reword(f.Reason)+": "+f.Detail, ": "), ctx.Err())
	}
	if c.ClientOnly || s.Rules == none {
		return nil
	}
	if len(c.AcceptWithoutIntentions) == 0 {
		return errors.New("the agent does not support intentions. List the allowed callers in " +
			"Config.AcceptWithoutIntentions, or set ClientOnly")
	}
	return r.accept(s.ID, c)
}

func (r *rules) accept(own spiffeid.ID, c *Config) error {
	var list []*identity.Intention
	for _, from := range c.AcceptWithoutIntentions {
		rule, err := identity.NormalizeIntention(own.TrustDomain(), identity.Intention{
			From: identity.Pattern(from), To: identity.Pattern(own.String()), Action: identity.Allow,
		})
		if err != nil {
			return fmt.Errorf("reading Config.AcceptWithoutIntentions: %w", err)
		}
		list = append(list, &rule)
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if !r.spoken {
		c.Log.Info("the agent does not support intentions, so Config.AcceptWithoutIntentions decides who may call",
			"accept", c.AcceptWithoutIntentions)
		r.Proxy.SetRules(own, intention.NewSet(list), time.Now().AddDate(100, 0, 0))
	}
	return nil
}

// reworded logs the messages of package feed, which are written for the operator of a proxy.
type reworded struct{ slog.Handler }

func (h reworded) Handle(ctx context.Context, r slog.Record) error {
	r.Message = reword(r.Message)
	return h.Handler.Handle(ctx, r)
}

func reword(text string) string {
	const oldAgent = "the agent does not support intentions"
	return strings.NewReplacer(feed.FaultOldAgent, oldAgent, prose.Intentions(feed.FaultOldAgent), oldAgent,
		"proxy", "program", "--id", "Config.ID").Replace(text)
}
