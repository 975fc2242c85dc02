// Package console serves the pages of "countersign console" to one operator's browser on the same machine. It knows
// only the admin API and only reads, so roles and the audit log apply as they do to a command.
//
// page.go says how a page is declared, text.go lists the functions of templates, and static/console.css begins with
// the classes that they use.
package console

import (
	"context"
	"errors"
	"fmt"
	"html/template"
	"io"
	"log"
	"net"
	"net/http"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/net/netutil"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/identity"
)

const (
	maxConnections = 128
	// maxHeader leaves room for the cookies of other servers on this machine, which the browser sends along.
	maxHeader = 64 << 10
	maxQuery  = 8 << 10
	// writeTime is how long a browser may take to accept a page or an event.
	writeTime = 10 * time.Second
)

// ErrSessionEnded is what Run returns when nobody can use the console any more.
var ErrSessionEnded = errors.New("the session has ended")

// Config is what a console needs.
type Config struct {
	// Listener must be on a loopback address. Run closes it.
	Listener net.Listener
	// Conn reaches a member with the operator's credentials. It MUST reconnect by itself.
	Conn grpc.ClientConnInterface
	// Check runs "countersign check". It may return findings together with an error.
	Check func(context.Context) (*adminv1.ExamineResponse, error)
	// Timeout limits the loading of a part. Zero means a minute.
	Timeout time.Duration
}

// Console is the server of one session.
type Console struct {
	cfg       Config
	host      string // the only Host header that is served
	templates *template.Template
	pages     map[string]page
	session   *session
	changes   *changes
	loads     *loader
}

// New returns a console whose link is valid from now.
func New(cfg Config) (*Console, error) {
	host := cfg.Listener.Addr().String()
	if addr, err := netip.ParseAddrPort(host); err != nil || !addr.Addr().IsLoopback() {
		return nil, fmt.Errorf("%w: the console listens only on a loopback address, not on %s",
			identity.ErrInvalid, host)
	}
	if cfg.Timeout <= 0 {
		cfg.Timeout = time.Minute
	}
	templates, err := parseTemplates(time.Now)
	if err != nil {
		return nil, fmt.Errorf("parsing the console's templates: %w", err)
	}
	c := &Console{
		cfg: cfg, host: host, templates: templates, pages: map[string]page{}, session: newSession(),
		changes: newChanges(cfg.Conn, cfg.Timeout),
	}
	c.loads = newLoader(c)
	for _, p := range append(otherPages(), overviewPage(), searchPage()) {
		c.pages[p.path] = p
	}
	return c, nil
}

// Link returns the address that starts the session. It is a secret, and works once within LinkLife.
func (c *Console) Link() string { return "http://" + c.host + enterPath + c.session.link }

// Run serves until ctx or the session ends. Calls to the member carry the values of ctx.
func (c *Console) Run(ctx context.Context) error {
	ctx, stop := context.WithCancelCause(ctx)
	srv := &http.Server{
		Handler: http.HandlerFunc(c.serve), MaxHeaderBytes: maxHeader,
		ReadTimeout: 5 * time.Second, WriteTimeout: writeTime, IdleTimeout: time.Minute,
		BaseContext: func(net.Listener) context.Context { return ctx },
		ErrorLog:    log.New(io.Discard, "", 0), // any local user could write to the operator's terminal
		// "OPTIONS *" would pass none of the checks.
		DisableGeneralOptionsHandler: true,
	}
	var wg sync.WaitGroup
	wg.Go(func() { c.changes.run(ctx) })
	wg.Go(func() { c.loads.run(ctx) })
	wg.Go(func() { stop(c.session.wait(ctx)) })
	wg.Go(func() {
		stop(fmt.Errorf("serving the console: %w", srv.Serve(netutil.LimitListener(c.cfg.Listener, maxConnections))))
	})
	<-ctx.Done()
	// Streams get a moment to tell their tabs that the console has ended.
	grace, cancel := context.WithTimeout(context.Background(), time.Second)
	defer cancel()
	if srv.Shutdown(grace) != nil {
		_ = srv.Close() // the listener is closed already
	}
	wg.Wait()
	if err := context.Cause(ctx); !errors.Is(err, context.Canceled) {
		return err
	}
	return nil
}
