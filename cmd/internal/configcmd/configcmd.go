// Package configcmd is the config command of both programs. It checks a configuration file without starting anything.
package configcmd

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"strings"

	"github.com/spf13/cobra"

	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/input"
	"countersign.io/countersign/internal/textfile"
)

// Report describes a valid configuration.
type Report struct {
	File    string `json:"file"`
	Kind    string `json:"kind"`    // member or agent
	Summary string `json:"summary"` // what the process would do
	// Warnings are about the files that the configuration names. They are no errors, because the configuration may be
	// meant for another machine.
	Warnings []string `json:"warnings"`
}

// Check loads a configuration file, and reports all its faults or describes it.
type Check func(path string) (*Report, error)

// Command returns the config command of a program that checks files by check, and by default the file usual.
func Command(program, usual string, check Check) *cobra.Command {
	var out cli.Output
	cmd := &cobra.Command{
		Use: "check [FILE]", Short: "Check a configuration file without starting anything",
		Args: cobra.MaximumNArgs(1),
		Long: `Check a configuration file as a start would, and report every fault at once. The exit code is 2 if there is one.
The command warns of certificate, key and token files that are missing on this machine. It changes nothing, and
connects to nothing. FILE is ` + usual + ` by default.`,
		Example: "  " + program + " config check " + usual,
		RunE: func(cmd *cobra.Command, args []string) error {
			r, err := check(append(args, usual)[0])
			if err != nil {
				return err
			}
			return out.Print(cmd.OutOrStdout(), r, func() cli.Table {
				rows := [][]string{{identity.Printable(r.File + " is valid: " + r.Summary)}}
				for _, w := range r.Warnings {
					rows = append(rows, []string{identity.Printable("warning: " + w)})
				}
				return cli.Table{Rows: rows}
			})
		},
	}
	out.Flag(cmd)
	group := &cobra.Command{Use: "config", Short: "Work with configuration files"}
	group.AddCommand(cmd)
	return group
}

// Either returns a Check that takes a member's file or an agent's. It decides by the keys that only an agent has, and
// then by the file's name. certificates names a member's certificate files by their settings.
func Either(certificates func(*config.Server, func(setting, path string))) Check {
	agentKey := regexp.MustCompile(`(?m)^(\{\s*)?["']?(attest|servers|ca_pin|bundle_file)["']?\s*:|"attest"\s*:`)
	return func(path string) (*Report, error) {
		// The loader reports a file that cannot be read or decoded.
		raw, _ := input.ReadFile(path, 1<<20)
		text, _ := textfile.Decode(raw)
		if agentKey.Match(text) || strings.HasPrefix(filepath.Base(path), "agent") {
			return Agent(path)
		}
		c, err := config.LoadServer(path)
		if err != nil {
			return nil, err
		}
		r := &Report{File: path, Kind: "member", Warnings: []string{}, Summary: fmt.Sprintf(
			"member %s of trust domain %s, reached at %s, with its data in %s",
			c.Name, c.TrustDomain, c.Advertise, c.DataDir)}
		certificates(c, r.readCertificates)
		if missing(filepath.Join(c.DataDir, "member.json")) { // a member that has joined needs no token
			r.need("join_token_file", c.JoinTokenFile)
		}
		return r, nil
	}
}

// Agent checks an agent's file.
func Agent(path string) (*Report, error) {
	c, err := config.LoadAgent(path)
	if err != nil {
		return nil, err
	}
	r := &Report{File: path, Kind: "agent", Warnings: []string{}}
	by := "a join token"
	switch a := c.Attest; {
	case a.Kube != nil:
		by = "its pod's token"
		r.need("attest.kube.token_path", a.Kube.TokenPath)
	case a.X509Pop != nil:
		by = "a certificate"
		r.readCertificates("attest.x509pop.cert_file", a.X509Pop.CertFile)
		r.need("attest.x509pop.key_file", a.X509Pop.KeyFile)
	case missing(c.KeyFile): // an agent that has joined needs no token
		r.need("attest.join_token_file", a.JoinTokenFile)
	}
	if c.BundleFile != "" {
		if _, err := input.ReadBundle(c.BundleFile); err != nil {
			r.Warnings = append(r.Warnings, "bundle_file: "+err.Error())
		}
	}
	r.Summary = fmt.Sprintf("an agent that attests by %s, and serves %s", by, c.Socket)
	return r, nil
}

func (r *Report) readCertificates(setting, path string) {
	if _, err := input.CertPool(setting, path); err != nil {
		r.Warnings = append(r.Warnings, err.Error())
	}
}

// need warns of a missing file. It does not open the file, which holds a secret.
func (r *Report) need(setting, path string) {
	if path != "" && missing(path) {
		r.Warnings = append(r.Warnings, fmt.Sprintf("%s: %s is not on this machine", setting, path))
	}
}

func missing(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}
