package envoyconf

import (
	"bytes"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"log/slog"
	"slices"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/spiffeid"

	runproxy "countersign.io/countersign/cmd/internal/run/proxy"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/internal/task/retry"
)

const (
	writeAgain = time.Second // after a failed write
	// checkClock bounds a wait for a time of the wall clock, which may be set meanwhile.
	checkClock = time.Minute
)

// RBAC holds the flags of "envoy rbac".
type RBAC struct {
	Endpoint    func() (string, error)
	ID, Out     string
	Port        uint16
	HTTP, Watch bool
	Timeout     time.Duration // for the first rules
	Log         *slog.Logger
}

// Run prints the filters or writes the file. With Watch it keeps the file until ctx ends.
func (c RBAC) Run(ctx context.Context, stdout io.Writer) error {
	id, err := spiffeid.FromString(c.ID)
	switch {
	case c.ID != "" && (err != nil || id.Path() == ""):
		return invalid("--id %.200q must be an exact SPIFFE ID, such as spiffe://example.org/db", c.ID)
	case c.Port == 0:
		return invalid("--port is required. Use the port that your application listens on, because intentions refer " +
			"to that port")
	case c.Watch && c.Out == "":
		return invalid("--watch needs --out")
	}
	var following sync.WaitGroup
	defer following.Wait()
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	latest := make(chan runproxy.Rules, 1)
	following.Go(func() {
		end(runproxy.FollowRules(ctx, c.Endpoint, id, c.Log, func(r runproxy.Rules) {
			select {
			case <-latest:
			default:
			}
			latest <- r
		}))
	})
	x := &exporter{RBAC: c}
	if c.Watch {
		return x.keep(ctx, latest)
	}
	for timeout := time.After(c.Timeout); ; {
		select {
		case r := <-latest:
			if r.Set == nil || !time.Now().Before(r.ValidUntil) {
				continue
			}
			if c.Out != "" {
				return x.write(r, false)
			}
			return x.print(stdout, r)
		case <-timeout:
			return fmt.Errorf("%w: the agent sent no intentions within %v. Check that the agent is running, gives "+
				"this process an identity, and can reach a member", identity.ErrUnavailable, c.Timeout)
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

type exporter struct {
	RBAC
	written []byte
	notes   []string
}

// keep denies everything if no rules come in time, because the age of an earlier file is unknown. It leaves a file
// without the allows that have an end.
func (x *exporter) keep(ctx context.Context, latest <-chan runproxy.Rules) error {
	var rules runproxy.Rules
	select {
	case rules = <-latest:
	case <-time.After(x.Timeout):
	case <-ctx.Done():
		return nil
	}
	if err := x.write(rules, true); err != nil {
		return err
	}
	task.Task{
		Name: "update Envoy's rules", Backoff: retry.Backoff{Min: writeAgain, Max: writeAgain},
		Log: x.Log.With("path", x.Out), Level: slog.LevelError,
		Message: "cannot update Envoy's RBAC file, so Envoy enforces outdated intentions; retrying",
	}.Run(ctx, func(ctx context.Context, healthy func()) error {
		select {
		case rules = <-latest: // they came after the write that failed
		default:
		}
		for {
			now, wait := time.Now(), checkClock
			if err := x.write(rules, true); err != nil {
				return err
			}
			healthy()
			if rules.Set != nil {
				for _, end := range []time.Time{rules.ValidUntil, rules.Set.NextExpiry(now)} {
					if end.After(now) {
						wait = min(wait, time.Until(end))
					}
				}
			}
			select {
			case rules = <-latest:
			case <-time.After(wait):
			case <-ctx.Done():
				return ctx.Err()
			}
		}
	})
	return x.write(rules, false)
}

// filter denies everything without valid rules. It logs the notes that are new.
func (x *exporter) filter(r runproxy.Rules, kept bool) object {
	var rules []*identity.Intention
	now := time.Now()
	valid := r.Set != nil && now.Before(r.ValidUntil)
	if valid {
		rules = r.Set.Rules()
	}
	config, notes := Export{To: r.To.String(), Port: x.Port, HTTP: x.HTTP, Kept: kept}.Filter(rules, now)
	if !valid {
		notes = append(notes, "no valid intentions are available, so all traffic is denied")
	}
	if r.Revoked > 0 {
		notes = append(notes, "Envoy RBAC cannot reject SVIDs from a revoked intermediate CA under an upstream CA. "+
			"Create deny intentions for the SPIFFE IDs at risk")
	}
	slices.Sort(notes)
	for _, note := range notes {
		if _, said := slices.BinarySearch(x.notes, note); !said {
			x.Log.Warn("Envoy RBAC cannot enforce the intentions exactly as the Countersign proxy does", "note", note)
		}
	}
	x.notes = notes
	return config
}

// write replaces the file by a rename, which is what Envoy watches for. It leaves an equal file alone, because Envoy
// would load it again.
func (x *exporter) write(r runproxy.Rules, kept bool) error {
	data, err := json.Marshal(object{"resources": []object{{
		"@type": "type.googleapis.com/envoy.config.core.v3.TypedExtensionConfig",
		"name":  "intentions", "typed_config": x.filter(r, kept),
	}}})
	if err != nil || bytes.Equal(data, x.written) {
		return err
	}
	x.written = nil // a write that fails may have taken effect
	if err := durable.WriteFile(x.Out, data, 0o644); err != nil {
		return fmt.Errorf("writing --out: %w", err)
	}
	x.written = data
	return nil
}

// print writes the list of filters that goes before the router or the TCP proxy.
func (x *exporter) print(to io.Writer, r runproxy.Rules) error {
	filters := []object{{"name": "intentions", "typed_config": x.filter(r, false)}}
	if x.HTTP {
		filters = slices.Insert(filters, 0, object{"name": "plain_header_names", "typed_config": object{
			"@type": types + "filters.http.header_mutation.v3.HeaderMutation",
			"mutations": object{"request_mutations": []object{
				{"remove_on_match": object{"key_matcher": object{"safe_regex": object{"regex": oddHeaderName}}}},
			}},
		}})
	}
	out := json.NewEncoder(to)
	out.SetIndent("", "  ")
	return out.Encode(filters)
}
