package member

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"net"
	"os"
	"path/filepath"
	"reflect"
	"regexp"
	"strings"

	"golang.org/x/sys/unix"

	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/telemetry/redact"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/calls/rpc"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
	"countersign.io/countersign/server/member/sealkey"
)

// examineNextStart warns if the settings on disk would keep the member from starting. A member reads them only once, so
// a mistake that is copied to every member would otherwise first show after a power cut.
//
// The advice does not rely on the exit code of "config check". Without the packaged unit, that command only warns of a
// missing file or a wrong key.
func (m *member) examineNextStart(ctx context.Context, x *checks.Report) {
	if !m.canRereadSettings() {
		return
	}

	fault := m.firstFaultOfStart(ctx)
	if fault == nil {
		return
	}

	var link finding.Cause
	if loose, ok := errors.AsType[*durable.ModeError](fault); ok {
		link = finding.EffectOf(finding.LooseFile(loose.Path))
	}

	reason := redact.String(strings.Join(strings.Fields(fault.Error()), " "))
	x.Put(finding.Finding{
		Severity: checks.Warning,
		Subject:  place.Member(m.c.Name),
		Problem: "the member is running, but a restart would fail with the settings on its disk: " +
			rpc.ShortText(reason),
		Remedy: "correct the settings, and do not restart the member until this warning has gone. If the settings " +
			"are for an upgrade or a rollout in progress, the warning may end with that. For details, run this on " +
			"the member's machine: `countersign config check " + shellword.Quote(m.configPath) + "`",
		Cause: link,
	})
}

// canRereadSettings is false if the settings came from no file, or from a pipe, which can be read only once.
func (m *member) canRereadSettings() bool {
	if m.configPath == "" || durable.IsStdin(m.configPath) {
		return false
	}
	info, err := os.Stat(m.configPath)
	return err != nil || info.Mode().IsRegular()
}

func (m *member) firstFaultOfStart(ctx context.Context) error {
	c, err := config.LoadServer(m.configPath)
	if err != nil {
		return withoutValues(err)
	}

	if faults, _ := Preflight(ctx, c, checkWritable); len(faults) > 0 {
		return faults[0]
	}

	// Preflight accepts the following, because it also checks the files of new members and of other machines.
	if _, err := os.Stat(filepath.Join(c.DataDir, "member.json")); err != nil {
		return fmt.Errorf("data_dir does not hold this member's data: %w", err)
	}
	for _, l := range listenSettings(c) {
		if err := preflightAddress(l.address); err != nil && isUnavailable(l.address) {
			return fmt.Errorf("cannot listen on %s: %w", l.address, err)
		}
	}

	// The credential that is in use has a probe of its own.
	v := c.Seal.Vault
	if v != nil && strings.HasPrefix(c.Seal.Key, "transit:") && !reflect.DeepEqual(v, m.c.Seal.Vault) {
		if err := sealkey.VaultConfig(v).CheckCredentialFile(); err != nil {
			return fmt.Errorf("seal.vault: %w", err)
		}
	}

	if m.checkTraces != nil {
		return m.checkTraces(c.Traces)
	}
	return nil
}

// withoutValues reduces an error of config.LoadServer to its first position. The error may quote a token that somebody
// has pasted in place of a path, and every admin of the cluster can read findings.
func withoutValues(err error) error {
	if unread, ok := errors.AsType[*fs.PathError](err); ok {
		return unread
	}
	if position := regexp.MustCompile(`(/\S+: )?line \d+`).FindString(err.Error()); position != "" {
		return fmt.Errorf("the configuration is invalid (%s)", position)
	}
	return errors.New("the configuration is invalid")
}

// isUnavailable asks the kernel whether a listener's IP address can be bound. With ip_nonlocal_bind, it accepts a
// floating address that no interface has.
func isUnavailable(address string) bool {
	host, _, _ := net.SplitHostPort(address)
	l, err := net.Listen("tcp", net.JoinHostPort(host, "0"))
	if err == nil {
		l.Close()
	}
	return errors.Is(err, unix.EADDRNOTAVAIL)
}

// checkWritable says why this process cannot write in a directory, or create it. The process runs as the service's user
// and in its sandbox, so the kernel's answer is the one that a start would get.
func checkWritable(dir string) error {
	err := unix.Access(dir, unix.W_OK|unix.X_OK)
	if errors.Is(err, fs.ErrNotExist) && dir != filepath.Dir(dir) {
		return checkWritable(filepath.Dir(dir))
	}
	if err != nil {
		return &fs.PathError{Op: "cannot write in", Path: dir, Err: err}
	}
	return nil
}
