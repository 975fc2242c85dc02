package member

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net"
	"os"
	"path/filepath"
	"slices"
	"syscall"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/server/member/datadir"
	"countersign.io/countersign/server/member/sealkey"
)

// validate makes a dry run of the start's steps, and returns their faults in the order in which a start meets them.
//
// "config check" reports these faults. Every start begins with validate too, so that a mistake in a late step is found
// before the member has created a cluster or spent its join token. Add here each step that a setting can make fail.
func validate(ctx context.Context, c *config.Server) (faults []error) {
	ctx = dryrun.Begin(ctx)
	note := func(err error) {
		repeats := func(earlier error) bool { return earlier.Error() == err.Error() }
		if err != nil && !errors.Is(err, dryrun.ErrStopped) && !slices.ContainsFunc(faults, repeats) {
			faults = append(faults, err)
		}
	}
	data, err := datadir.At(c)
	if err != nil {
		return []error{err}
	}
	m := newMember(c, slog.New(slog.DiscardHandler))
	m.td, m.bind = data.TrustDomain, new(plannedPorts).bind
	m.bindAdmin = func(string) (net.Listener, error) { return unboundPort{}, nil }
	for _, step := range m.listenSteps(ctx) {
		note(step())
	}
	_, err = m.newHome()
	note(err)
	_, err = datadir.Open(ctx, c, datadir.Options{Unattended: c.Kubernetes.Forms()})
	note(err)
	if errors.Is(err, dryrun.ErrStopped) {
		note(validateOwnDir(ctx, "data_dir", data.File("state")))
		note(validateOwnDir(ctx, "data_dir", data.File("raft")))
	} else {
		note(validateSealKey(ctx, c)) // a fault of the directory must not hide one of the key
	}
	note(validateJoinToken(ctx, c))
	_, err = auditOutputs(&c.Audit, c.Name)
	note(err)
	if f := c.Audit.File; f != nil && !f.Off {
		note(validateOwnDir(ctx, "audit.file.dir", f.Dir))
	}
	_, err = m.upstream(ctx)
	note(err)
	_, _, err = m.federation()
	note(err)
	note(m.close())
	return faults
}

// validateOwnDir predicts whether the store, Raft or the audit log can have a private directory to itself.
func validateOwnDir(ctx context.Context, setting, dir string) error {
	err := dryrun.PrivateDir(ctx, dir)
	if err == nil {
		_, err = dryrun.Lock(ctx, filepath.Join(dir, "lock"))
	}
	if err != nil {
		return fmt.Errorf("%s: %w", setting, err)
	}
	return nil
}

func validateSealKey(ctx context.Context, c *config.Server) error {
	_, closeKey, err := sealkey.Open(ctx, c)
	if err == nil {
		closeKey()
	}
	return err
}

// validateJoinToken reads the join token of a member that still needs it. It skips a pipe, which has it only once.
func validateJoinToken(ctx context.Context, c *config.Server) error {
	_, notJoined := os.Stat(filepath.Join(c.DataDir, "member.json"))
	if c.JoinTokenFile == "" || durable.IsStdin(c.JoinTokenFile) || !errors.Is(notJoined, fs.ErrNotExist) {
		return nil
	}
	if info, err := os.Stat(c.JoinTokenFile); err == nil && !info.Mode().IsRegular() {
		return nil
	}
	_, err := readJoinToken(ctx, c)
	return err
}

// plannedPorts stands in for the network. It refuses a port that the configuration uses twice.
type plannedPorts struct{ taken []string }

func (p *plannedPorts) bind(_, address string) (net.Listener, error) {
	host, port, err := net.SplitHostPort(address)
	if err != nil {
		return nil, err
	}
	if host == "localhost" {
		host = "127.0.0.1"
	}
	wildcard := func(host string) bool { return host == "" || net.ParseIP(host).IsUnspecified() }
	for _, other := range p.taken {
		otherHost, otherPort, _ := net.SplitHostPort(other)
		if port != "0" && port == otherPort && (host == otherHost || wildcard(host) || wildcard(otherHost)) {
			return nil, fmt.Errorf("%w by another setting of this file", syscall.EADDRINUSE)
		}
	}
	p.taken = append(p.taken, net.JoinHostPort(host, port))
	return unboundPort{}, nil
}

type unboundPort struct{}

func (unboundPort) Accept() (net.Conn, error) { return nil, net.ErrClosed }
func (unboundPort) Close() error              { return nil }
func (unboundPort) Addr() net.Addr            { return &net.TCPAddr{} }
