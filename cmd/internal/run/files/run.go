// Package files keeps identities in files, and tells programs to read them again. It is a client of the Workload
// API, and reads its own configuration file or spiffe-helper's. docs/consumers/files.md is its manual.
package files

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/spiffe/go-spiffe/v2/bundle/jwtbundle"
	"github.com/spiffe/go-spiffe/v2/bundle/x509bundle"
	"github.com/spiffe/go-spiffe/v2/svid/jwtsvid"
	"github.com/spiffe/go-spiffe/v2/workloadapi"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"countersign.io/countersign/api"
	"countersign.io/countersign/cmd/internal/run/reporter"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/identity/selfreport"
	"countersign.io/countersign/internal/network/nameservice"
	"countersign.io/countersign/internal/task/retry"
	"countersign.io/countersign/internal/telemetry/health"
	"countersign.io/countersign/workloadapi/files"
)

// Client is the Workload API. The watches MUST reconnect by themselves, and return when their context ends.
type Client interface {
	// WatchX509Context MUST use WithHeaders if a folder has the layout spiffe.
	WatchX509Context(context.Context, workloadapi.X509ContextWatcher) error
	// WatchX509Bundles MUST ask with api.JSONRootsOnly.
	WatchX509Bundles(context.Context, workloadapi.X509BundleWatcher) error
	WatchJWTBundles(context.Context, workloadapi.JWTBundleWatcher) error
	FetchJWTSVID(context.Context, jwtsvid.Params) (*jwtsvid.SVID, error)
}

// Run keeps the files until ctx ends. With c.Once it returns when all are written, or says why they are not.
// The notifier and the reporter may be nil.
func Run(ctx context.Context, c *Config, client Client, notifier *health.Notifier, reports *reporter.Reporter,
	log *slog.Logger) error {
	r := newRunner(c, client, log, files.CheckInterval)
	r.notifier, r.reports = notifier, reports
	for _, k := range r.keepers {
		k.reports = reports
	}
	return r.run(ctx)
}

type runner struct {
	*Config
	feed     *feed
	keepers  []*keeper
	notifier *health.Notifier
	reports  *reporter.Reporter
}

func newRunner(c *Config, client Client, log *slog.Logger, interval time.Duration) *runner {
	r := &runner{Config: c, feed: &feed{client: client, log: log}}
	names := nameservice.New()
	for i := range c.Folders {
		k := newKeeper(&c.Folders[i], r.feed, log, interval)
		k.inherit, k.lookUp = c.helper != nil, names.ID
		r.keepers, r.feed.wake = append(r.keepers, k), append(r.feed.wake, k.wake)
	}
	return r
}

func (r *runner) run(ctx context.Context) error {
	for _, k := range r.keepers {
		for _, f := range k.Files {
			if _, err := f.password(); err != nil {
				k.report(err)
				return err
			}
		}
	}
	var background sync.WaitGroup
	defer background.Wait()
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	if r.Health != "" && !r.Once {
		l, err := net.Listen("tcp", r.Health)
		if err != nil {
			r.reports.Note(r.Health, reporter.Failure{Cause: selfreport.Listen, Name: r.Health})
			return fmt.Errorf("listening for health checks: %w", err)
		}
		s := &http.Server{
			Handler: r, ReadTimeout: 5 * time.Second, WriteTimeout: 5 * time.Second, MaxHeaderBytes: 16 << 10,
		}
		defer s.Close()
		background.Go(func() { stop(fmt.Errorf("answering health checks: %w", s.Serve(l))) })
	}
	if !r.Once {
		background.Go(func() { r.notifier.Watch(ctx, r.written, r.problems) })
	}
	withFeed := context.WithValue(ctx, feedKey{}, r.feed)
	background.Go(func() { stop(errors.Join(errGaveUp, r.feed.client.WatchX509Context(withFeed, r.feed))) })
	watchesJWTBundles := func(d folder) bool { return d.needsJWTBundles() || (d.hasTokens() && !r.Once) }
	if slices.ContainsFunc(r.Folders, watchesJWTBundles) {
		background.Go(func() { stop(errors.Join(errGaveUp, r.feed.client.WatchJWTBundles(ctx, r.feed))) })
	}
	if slices.ContainsFunc(r.Folders, func(d folder) bool { return d.hasBundleMap() }) {
		background.Go(func() { stop(errors.Join(errGaveUp, r.feed.client.WatchX509Bundles(ctx, r.feed))) })
	}

	// A directory that cannot be written holds up no other, so the command gives up only if none of them can.
	cannotStart := func() {
		if err := r.startError(); err != nil {
			stop(err)
		}
	}
	var writers sync.WaitGroup
	for _, k := range r.keepers {
		k.once = r.Once
		writers.Go(func() { k.keep(ctx, cannotStart) })
		if !r.Once {
			background.Go(func() { k.reloads.run(ctx) })
		}
	}
	writers.Wait()

	if err := r.startError(); err != nil {
		return err
	}
	if err := context.Cause(ctx); errors.Is(err, errGaveUp) {
		return err
	}
	var errs []error
	for _, k := range r.keepers {
		if r.Once && k.writeErr != nil {
			errs = append(errs, fmt.Errorf("could not write all files in %s: %w", k.label(), k.writeErr))
		}
	}
	return errors.Join(errs...)
}

// startError returns nil unless every folder has such an error.
func (r *runner) startError() error {
	var errs []error
	for _, k := range r.keepers {
		err := k.startError()
		if err == nil {
			return nil
		}
		errs = append(errs, err)
	}
	return errors.Join(errs...)
}

var errGaveUp = errors.New("the Workload API rejected the request with a permanent error, so the files are no longer " +
	"updated")

func (d *folder) needsJWTBundles() bool {
	return slices.ContainsFunc(d.Files, func(f file) bool { return f.isJWTBundle() })
}

func (d *folder) hasBundleMap() bool {
	return slices.ContainsFunc(d.Files, func(f file) bool { return f.Format == "bundle_map" })
}

func (d *folder) hasTokens() bool {
	return slices.ContainsFunc(d.Files, func(f file) bool { return f.Format == "jwt" })
}

// written is readiness for the service manager. Unlike /ready, it ignores failed reloads and a missing owner, because
// the program may be waiting for this service to start, and a dynamic user exists only while its program runs.
func (r *runner) written() error {
	for _, k := range r.keepers {
		if p := k.problem(); p != "" && p != reloadFailed && p != ownerMissing {
			return errors.New(k.label() + ": " + p)
		}
	}
	return nil
}

func (r *runner) problems() (all []string) {
	for _, k := range r.keepers {
		if p := k.problem(); p != "" {
			all = append(all, k.label()+": "+p)
		}
	}
	return all
}

// ServeHTTP answers health checks.
func (r *runner) ServeHTTP(w http.ResponseWriter, req *http.Request) {
	switch {
	case r.helper != nil:
		r.helper.answer(w, req, r.keepers)
	case req.URL.Path == "/live":
		fmt.Fprintln(w, "live")
	case req.URL.Path == "/ready":
		if problems := r.problems(); len(problems) > 0 {
			http.Error(w, strings.Join(problems, "\n"), http.StatusServiceUnavailable)
			return
		}
		fmt.Fprintln(w, "ready")
	default:
		http.NotFound(w, req)
	}
}

// feed holds the newest answers of the Workload API for all folders.
type feed struct {
	client Client
	log    *slog.Logger
	wake   []retry.Signal
	stream grpc.ClientStream // of WatchX509Context, whose goroutine owns it; may be nil

	mu        sync.Mutex
	x509      *workloadapi.X509Context // nil before the first answer, and after a denial
	jwt       *jwtbundle.Set
	jsonRoots *x509bundle.Set
	err       error  // why x509 is nil
	partial   string // the header api.PartialKey of x509 or of the denial
}

func (f *feed) change(apply func()) {
	f.mu.Lock()
	defer f.mu.Unlock()
	apply()
	for _, s := range f.wake {
		s.Notify()
	}
}

func (f *feed) OnX509ContextUpdate(x *workloadapi.X509Context) {
	f.change(func() { f.x509, f.partial = x, partialOf(f.stream) })
}

func (f *feed) OnJWTBundlesUpdate(s *jwtbundle.Set)   { f.change(func() { f.jwt = s }) }
func (f *feed) OnX509BundlesUpdate(s *x509bundle.Set) { f.change(func() { f.jsonRoots = s }) }

// OnX509ContextWatchError tells a denial from an agent that is away. Only a denial ends the identity.
func (f *feed) OnX509ContextWatchError(err error) {
	if status.Code(err) == codes.PermissionDenied {
		denial := fmt.Errorf("%w: %w", errEnded, api.FromStatus(err))
		f.change(func() { f.x509, f.err, f.partial = nil, denial, partialOf(f.stream) })
	} else if f.report(err) {
		f.change(func() { f.err = fmt.Errorf("%w: %w", errWaiting, api.FromStatus(err)) })
	}
}

func (f *feed) OnJWTBundlesWatchError(err error)  { f.report(err) }
func (f *feed) OnX509BundlesWatchError(err error) { f.report(err) }

// report logs err, unless it only says that this command is ending.
func (f *feed) report(err error) bool {
	if code := status.Code(err); code == codes.Canceled || code == codes.DeadlineExceeded {
		return false
	}
	f.log.Warn("the Workload API failed: trying again", "error", api.FromStatus(err))
	return true
}

func (f *feed) material(d *folder) (material, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	switch {
	case f.x509 == nil && f.err != nil:
		return material{partial: f.partial}, f.err
	case f.x509 != nil:
		svid, err := d.choose(f.x509.SVIDs)
		waits := (f.jwt == nil && d.needsJWTBundles()) || (f.jsonRoots == nil && d.hasBundleMap())
		if err != nil || !waits {
			return material{
				answer: f.x509, svid: svid, x509: f.x509.Bundles, jwt: f.jwt, jsonRoots: f.jsonRoots,
				partial: f.partial,
			}, err
		}
	}
	return material{}, fmt.Errorf("%w: %w", identity.ErrUnavailable, errWaiting)
}
