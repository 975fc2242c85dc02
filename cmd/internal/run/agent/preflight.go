package agent

import (
	"context"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"

	"countersign.io/countersign/cmd/internal/otlp"
	"countersign.io/countersign/config"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/workloadapi/csi"
)

// Preflight runs those steps of a start that change nothing, and returns their faults. The agent may be running.
// A start may survive the doubts. writable says why the agent cannot write in a folder.
func Preflight(ctx context.Context, c *config.Agent, writable func(dir string) error) (faults, doubts []error) {
	note := func(setting string, err error) {
		if err != nil {
			faults = append(faults, fmt.Errorf("%s: %w", setting, err))
		}
	}
	noteEvidence := func(err error) {
		if errors.Is(err, fs.ErrNotExist) { // it often arrives after the configuration
			doubts = append(doubts, err)
		} else {
			faults = append(faults, err)
		}
	}
	token := c.Attest.JoinTokenFile
	info, err := os.Stat(token)
	isPipe := durable.IsStdin(token) || (err == nil && !info.Mode().IsRegular()) // reading would take the token
	if !isPipe {
		_, keyErr := os.Stat(c.KeyFile)
		_, err := agentConfig(ctx, c, Options{Log: slog.New(slog.DiscardHandler)})
		switch {
		case err == nil:
		case c.Attest.Cloud != nil, token != "" && os.IsPermission(keyErr):
			// The service has its own environment, and may have joined.
			doubts = append(doubts, err)
		default:
			noteEvidence(err)
		}
	}
	if x := c.Attest.X509Pop; x != nil {
		if _, _, err := loadPair(x.CertFile, x.KeyFile); err != nil {
			noteEvidence(fmt.Errorf("attest.x509pop: %w", err))
		}
	}
	if err := otlp.Validate(c.Traces); err != nil {
		faults = append(faults, err)
	}
	if c.CSI != nil {
		note("csi", csiSettings(c.CSI).CheckSettings())
	}
	note("socket", writable(filepath.Dir(c.Socket)))
	if filepath.IsAbs(c.StateDir) {
		note("state_dir", writable(c.StateDir))
	}
	if filepath.IsAbs(c.KeyFile) {
		if err := writable(filepath.Dir(c.KeyFile)); err != nil { // the agent starts without the file
			doubts = append(doubts, fmt.Errorf("key_file: %w", err))
		}
	}
	return faults, doubts
}

// csiSettings returns the part of the driver's configuration that comes from the file.
func csiSettings(c *config.AgentCSI) csi.Config {
	return csi.Config{
		Socket: c.Socket, RegistrationDir: c.RegistrationDir, KubeletDir: c.KubeletDir, Dir: c.Dir, Node: c.Node,
		Audience: c.Audience, SPIRE: c.SPIRE, OtherDir: c.OtherDir(),
	}
}
