// Package webhook serves package inject to the API server as a mutating admission webhook.
//
// Every server makes its own self-signed certificate in memory, and adds it to the caBundle of the
// MutatingWebhookConfiguration before it uses it. So there is no stored key and no leader. The webhook does not
// authenticate its callers: it reads only the request and a cache, and its answer changes nothing by itself.
package webhook

import (
	"context"
	"crypto/tls"
	"fmt"
	"log/slog"
	"maps"
	"net"
	"net/http"
	"slices"
	"sync"
	"time"

	"k8s.io/client-go/rest"

	"countersign.io/countersign/internal/task"
	"countersign.io/countersign/mesh/inject"
)

const (
	maxConnections = 1024
	// requestTimeout is the timeoutSeconds of the chart's webhook.
	requestTimeout = 10 * time.Second
	// loadWait is how long the port stays closed for Config.Watch.
	loadWait = 5 * time.Second
	// idleTimeout exceeds the API server's 90 seconds, so that no request meets a connection that is closing.
	idleTimeout = 2 * time.Minute
)

// Config configures a Webhook. All fields but Tokens and Watch are required.
type Config struct {
	Listen        string // host:port
	Name          string // of this server; it differs from the others', and marks its certificates
	Host          string // the DNS name by which the API server calls: SERVICE.NAMESPACE.svc
	Configuration string // the name of the MutatingWebhookConfiguration
	Proxy         inject.Settings
	Tokens        inject.TokenSettings
	REST          func() (*rest.Config, error) // is called again after an error
	Log           *slog.Logger
	// Watch keeps Proxy.Cluster current until its context ends. It calls loaded once that has its first contents, or
	// cannot get them.
	Watch func(ctx context.Context, loaded func())
}

// Webhook is one server of the webhook.
type Webhook struct {
	cfg    Config
	keeper *keeper

	mu     sync.Mutex
	faults map[string]string // by task
}

// New starts nothing.
func New(cfg Config) *Webhook {
	w := &Webhook{cfg: cfg, faults: map[string]string{}}
	w.keeper = newKeeper(cfg, func(err error) { w.report(publishing, err) })
	return w
}

// The tasks of a Webhook, as its faults name them.
const (
	serving    = "serving the mesh's webhook"
	publishing = "publishing the certificate of the mesh's webhook"
)

// Run serves until ctx ends. It outlasts every fault, and shows it in the log and in Faults. It returns nil.
func (w *Webhook) Run(ctx context.Context) error {
	var wg sync.WaitGroup
	loading, loaded := context.WithTimeout(ctx, loadWait)
	defer loaded()
	if w.cfg.Watch == nil {
		loaded()
	} else {
		wg.Go(func() { w.cfg.Watch(ctx, loaded) })
	}
	wg.Go(func() {
		<-loading.Done()
		w.supervise(ctx, serving, w.serve)
	})
	wg.Go(func() {
		w.supervise(ctx, publishing, func(ctx context.Context, healthy func()) error {
			api, now, err := connect(w.cfg.REST)
			if err == nil {
				healthy() // the keeper retries and reports its later faults itself
				w.keeper.run(ctx, api, now)
			}
			return err
		})
	})
	wg.Wait()
	return nil
}

// supervise runs one part of the webhook as a task. The task needs no log, because report logs each fault.
func (w *Webhook) supervise(ctx context.Context, part string, run func(ctx context.Context, healthy func()) error) {
	t := task.Task{Name: "run the mesh's webhook", Subject: part, ReportedBy: "issuing"}
	t.Run(ctx, func(ctx context.Context, healthy func()) error {
		err := run(ctx, healthy)
		if ctx.Err() == nil {
			w.report(part, err)
		}
		return err
	})
}

// report records the state of a task, and logs changes.
func (w *Webhook) report(task string, err error) {
	w.mu.Lock()
	defer w.mu.Unlock()
	before, failed := w.faults[task]
	if err == nil && failed {
		delete(w.faults, task)
		w.cfg.Log.Info("the mesh's webhook has recovered", "task", task)
	} else if err != nil && err.Error() != before {
		w.faults[task] = err.Error()
		w.cfg.Log.Warn("the mesh's webhook failed: trying again", "task", task, "error", err)
	}
}

// Faults describes for operators what does not work.
func (w *Webhook) Faults() (out []string) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, task := range slices.Sorted(maps.Keys(w.faults)) {
		out = append(out, task+" fails, so new pods of the mesh may be refused: "+w.faults[task])
	}
	return out
}

// Certificate returns the certificate that the webhook shows; nil until one has been published.
func (w *Webhook) Certificate() *tls.Certificate { return w.keeper.current.Load() }

func (w *Webhook) serve(ctx context.Context, healthy func()) error {
	// The port stays closed until then, so that the readiness probe fails.
	select {
	case <-w.keeper.usable:
	case <-ctx.Done():
		return nil
	}
	l, err := net.Listen("tcp", w.cfg.Listen)
	if err != nil {
		return fmt.Errorf("%w. Stop the process that uses the port, or choose another port", err)
	}
	healthy()
	w.report(serving, nil)
	w.cfg.Log.Info("the mesh's webhook is listening", "address", l.Addr().String())
	return w.serveOn(ctx, l)
}

func (w *Webhook) serveOn(ctx context.Context, l net.Listener) error {
	conns := newConnections()
	s := &http.Server{
		Handler: newReviewer(w.cfg.Proxy, w.cfg.Tokens, w.cfg.Log), ConnContext: conns.admit, ConnState: conns.track,
		ReadHeaderTimeout: requestTimeout / 2, ReadTimeout: requestTimeout, WriteTimeout: requestTimeout,
		IdleTimeout: idleTimeout, MaxHeaderBytes: 16 << 10,
		ErrorLog: slog.NewLogLogger(w.cfg.Log.Handler(), slog.LevelDebug), // anybody can fail a handshake
	}
	done := make(chan error, 1)
	// Without HTTP/2, the limits on connections also bound the requests.
	secured := tls.NewListener(l, &tls.Config{MinVersion: tls.VersionTLS12, GetCertificate: w.keeper.certificate})
	go func() { done <- s.Serve(secured) }()
	defer s.Close()
	select {
	case err := <-done:
		return err
	case <-ctx.Done():
	}
	grace, cancel := context.WithTimeout(context.WithoutCancel(ctx), 2*time.Second)
	defer cancel()
	_ = s.Shutdown(grace) // Close ends what is left
	<-done
	return nil
}
