// Package configcheck checks a configuration file, and the files that it names, without starting anything.
package configcheck

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"

	"countersign.io/countersign/config"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/durable"
	"countersign.io/countersign/internal/durable/dryrun"
	"countersign.io/countersign/internal/network/socketpath"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/parse/textfile"
	"countersign.io/countersign/internal/text/shellword"
)

// Report describes a valid configuration.
type Report struct {
	File    string `json:"file"`
	Kind    string `json:"kind"`    // member or agent
	Summary string `json:"summary"` // what the process would do
	// Warnings are about the files that the configuration names. They are no errors, because the configuration may be
	// meant for another machine.
	Warnings []string `json:"warnings"`
	// NotChecked names what only a start can show.
	NotChecked []string `json:"not_checked"`

	Member *config.Server `json:"-"` // nil for an agent's file
	Agent  *config.Agent  `json:"-"` // nil for a member's file
}

// Judge returns an error for the faults that certainly make the service fail, and warns of the others and of doubts. A
// file that is absent or out of reach is such a fault only if exact says that the check saw what the service will see.
func (r *Report) Judge(faults, doubts []error, exact bool) error {
	var certain []error
	for _, err := range faults {
		if exact || !dependsOnMachine(err) {
			certain = append(certain, err)
		} else {
			doubts = append(doubts, err)
		}
	}
	for _, err := range doubts {
		if !slices.Contains(r.Warnings, err.Error()) {
			r.Warnings = append(r.Warnings, "fix this before starting on this machine: "+err.Error())
		}
	}
	if len(certain) == 0 {
		return nil
	}
	lines := append([]string{errors.Join(certain...).Error()}, r.Warnings...)
	return fmt.Errorf("%w: the service would fail with the configuration %s:\n%s", identity.ErrInvalid, r.File,
		strings.Join(lines, "\nwarning: "))
}

func dependsOnMachine(err error) bool {
	return errors.As(err, new(*fs.PathError)) || errors.As(err, new(dryrun.StoredDataError)) ||
		slices.ContainsFunc([]error{fs.ErrNotExist, fs.ErrPermission, fs.ErrInvalid, durable.ErrLoose, syscall.EROFS},
			func(kind error) bool { return errors.Is(err, kind) })
}

// Either checks a member's file or an agent's. It decides by the keys that only an agent has, and then by the file's
// name. A member's settings must also pass more, which holds the checks that the agent cannot link.
func Either(path string, more func(*config.Server) error) (*Report, error) {
	agentKey := regexp.MustCompile(`(?m)^(\{\s*)?["']?(attest|servers|ca_pin|bundle_file)["']?\s*:|"attest"\s*:`)
	// The loader reports a file that cannot be read or decoded.
	raw, _ := input.ReadFile(path, 1<<20)
	text, _ := textfile.Decode(raw)
	if agentKey.Match(text) || strings.HasPrefix(filepath.Base(path), "agent") {
		return Agent(path)
	}
	if err := refuseSPIRE(path); err != nil {
		return nil, err
	}
	c, err := config.LoadServer(path)
	if err != nil {
		return nil, err
	}
	if err := more(c); err != nil {
		return nil, fmt.Errorf("configuration %s:\n%w", path, err)
	}
	r := &Report{File: path, Kind: "member", Member: c, Warnings: []string{}, Summary: fmt.Sprintf(
		"member %s of trust domain %s, reached at %s, with its data in %s",
		c.Name, c.TrustDomain, c.Advertise, c.DataDir)}
	if err := r.needSocket("admin_socket", c.AdminSocket); err != nil {
		return nil, err
	}
	for _, f := range c.CertificateFiles() {
		r.readCertificates(f.Setting, f.Path)
	}
	if filepath.IsAbs(c.Kubernetes.Kubeconfig) {
		r.need("kubernetes.kubeconfig", c.Kubernetes.Kubeconfig)
	}
	r.need("tpm.keys_file", c.TPM.KeysFile)
	if missing(filepath.Join(c.DataDir, "member.json")) { // a member that has joined needs no token
		r.need("join_token_file", c.JoinTokenFile)
	}
	return r, nil
}

// Agent checks an agent's file.
func Agent(path string) (*Report, error) {
	if err := refuseSPIRE(path); err != nil {
		return nil, err
	}
	c, err := config.LoadAgent(path)
	if err != nil {
		return nil, err
	}
	r := &Report{File: path, Kind: "agent", Agent: c, Warnings: []string{}}
	if err := r.needAgentSockets(c); err != nil {
		return nil, err
	}
	switch a := c.Attest; {
	case a.Kube != nil:
		r.need("attest.kube.token_path", a.Kube.TokenPath)
	case a.X509Pop != nil:
		r.readCertificates("attest.x509pop.cert_file", a.X509Pop.CertFile)
		r.need("attest.x509pop.key_file", a.X509Pop.KeyFile)
	case a.Cloud != nil: // its token is in no file
	case a.TPM != nil:
		r.need("attest.tpm.device", a.TPM.Device)
	case missing(c.KeyFile): // an agent that has joined needs no token
		r.need("attest.join_token_file", a.JoinTokenFile)
	}
	if c.BundleFile != "" {
		if _, err := input.ReadBundle(c.BundleFile); err != nil {
			r.Warnings = append(r.Warnings, "bundle_file: "+err.Error())
		}
	}
	if c.StateDir != "none" {
		r.needMemory("state_dir", c.StateDir, "Use a directory under /run, or set it to \"none\"")
	}
	if c.CSI != nil {
		r.needMemory("csi.dir", c.CSI.Dir, "Use a directory under /run")
	}
	r.Summary = fmt.Sprintf("an agent that attests by %s, and serves %s", c.Attest.Evidence(), c.Socket)
	return r, nil
}

// refuseSPIRE recognises SPIRE's sections, in HCL, JSON or YAML. The loader would only report faults.
func refuseSPIRE(path string) error {
	section := regexp.MustCompile(`(?m)^[ \t]*(server|agent|plugins)[ \t]*=?\s*\{|"plugin_data"\s*:|^plugins:`)
	raw, _ := input.ReadFile(path, 1<<20)
	if text, _ := textfile.Decode(raw); !section.Match(text) {
		return nil
	}
	return fmt.Errorf("%w: %s is a SPIRE configuration file (see docs/migrate/import.md). To convert it, run: "+
		"`countersign import spire --config %s`", identity.ErrInvalid, path, shellword.Quote(path))
}

func (r *Report) readCertificates(setting, path string) {
	if _, err := input.CertPool(setting, path); err != nil {
		r.Warnings = append(r.Warnings, err.Error())
	}
}

// need warns of a missing file. It does not open the file, which holds a secret.
func (r *Report) need(setting, path string) {
	if path != "" && missing(path) {
		r.Warnings = append(r.Warnings, fmt.Sprintf("%s: %s does not exist on this machine", setting, path))
	}
}

// needAgentSockets only warns of more_sockets, without which an agent starts too.
func (r *Report) needAgentSockets(c *config.Agent) error {
	for _, path := range c.MoreSockets {
		if err := socketpath.CheckForm(path); err != nil {
			r.Warnings = append(r.Warnings, "more_sockets has a path that the agent cannot listen on: "+err.Error())
		}
	}
	type socket struct{ setting, path string }
	sockets := []socket{{"socket", c.Socket}}
	if c.CSI != nil {
		sockets = append(sockets, socket{"csi.socket", c.CSI.Socket})
	}
	if broker := c.Drafts.Broker; broker != nil {
		sockets = append(sockets, socket{"drafts.broker.socket", broker.Socket})
	}
	settingOf := map[string]string{}
	for _, s := range sockets {
		if err := r.needSocket(s.setting, s.path); err != nil {
			return err
		}
		path := filepath.Clean(s.path)
		if other, taken := settingOf[path]; taken {
			twice := fmt.Errorf("%s and %s are both %s. Give each socket its own path", other, s.setting, path)
			return r.Judge([]error{twice}, nil, false)
		}
		settingOf[path] = s.setting
	}
	return nil
}

// needSocket refuses a path at which no machine can bind a socket, and warns of what is in the way on this one.
func (r *Report) needSocket(setting, path string) error {
	if err := socketpath.CheckForm(path); err != nil {
		return r.Judge([]error{fmt.Errorf("%s: %w", setting, err)}, nil, false)
	}
	var doubts []error
	for _, err := range []error{socketpath.CheckType(path), socketpath.CheckFolder(path)} {
		if err != nil {
			doubts = append(doubts, fmt.Errorf("%s: %w", setting, err))
		}
	}
	return r.Judge(nil, doubts, false)
}

func missing(path string) bool {
	_, err := os.Stat(path)
	return errors.Is(err, fs.ErrNotExist)
}
