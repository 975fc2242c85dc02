package admin

import (
	"bufio"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"countersign.io/countersign/cmd/internal/admin/consul"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/config/importer"
	"countersign.io/countersign/config/importer/spire"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/yamlfile"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/change/manifest"
)

// The limits of the files that import reads. An export of SPIRE has about 800 bytes for each entry.
const (
	maxImportedEntries = 512 << 20
	maxImportedConfig  = 1 << 20
	maxImportedRules   = 32 << 20
)

const importHelp = `An import never grants more access than the original. Anything that cannot be translated is left
out and listed on standard error. The rest is still printed, and the exit code is 1. The command needs no member, and
changes nothing. See docs/migrate/import.md.`

func importCommand() *cobra.Command {
	cmd := &cobra.Command{Use: "import", Short: "Translate the files of SPIRE, Consul or Vault"}
	cmd.AddCommand(importSPIRE(), importConsul(), importVault())
	return cmd
}

func importSPIRE() *cobra.Command {
	var o spire.Options
	var entries, conf, domain, role string
	cmd := &cobra.Command{
		Use: "spire", Short: "Translate SPIRE's entries or configuration", Args: cobra.NoArgs,
		Long: `Translate the output of "spire-server entry show -output json" into a file for countersign apply. With --config,
translate a server.conf or agent.conf into a member's or an agent's configuration instead.

` + importHelp,
		Example: `  countersign import spire -f entries.json --parent spiffe://example.org/node=agent:label:role:db > entries.yaml
  countersign import spire --config server.conf > server.yaml`,
	}
	f := cmd.Flags()
	f.StringVarP(&entries, "file", "f", "", "the exported entries, or - for standard input")
	f.StringVar(&conf, "config", "", "SPIRE's server.conf or agent.conf, or - for standard input")
	f.StringArrayVar(&o.Parents, "parent", nil,
		"PARENT-ID=SELECTOR,...: the selectors that replace a SPIRE parent ID; the ID may end in /* (repeatable)")
	f.StringVar(&role, "admin-role", "", "import admins, with this role: reader, on-call, operator or security")
	f.BoolVar(&o.Downstream, "downstream", false, "import the entries of downstream clusters (preview)")
	f.BoolVar(&o.SharedHints, "shared-hints", false,
		"let a workload get all its entries with one hint, although SPIRE served only the oldest")
	f.BoolVar(&o.IgnoreAgentAccount, "ignore-agent-account", false,
		"drop agent_ns and agent_sa from node aliases, because all of SPIRE's agents in the cluster match them")
	f.StringVar(&o.WorkDir, "work-dir", "", "SPIRE's working directory, for the relative paths in --config")
	f.BoolVar(&o.OwnRoot, "own-root", false,
		"replace the upstream authority in --config by a root of the cluster's own, as a migration needs")
	f.BoolVar(&o.KeepUpstream, "keep-upstream", false,
		"copy the upstream authority from --config, for use once SPIRE's last CA certificate has expired")
	f.StringVar(&domain, "trust-domain", "", "refuse a file of any other trust domain")
	cli.ReadFlags(f, cli.AsWord, "admin-role")
	cli.ReadFlags(f, cli.AsTrustDomain, "trust-domain")
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		switch {
		case (entries == "") == (conf == ""):
			return importer.Invalid("give exactly one of -f (SPIRE's entries) and --config (SPIRE's configuration)")
		case conf != "" && (len(o.Parents) > 0 || o.Downstream || o.SharedHints || o.IgnoreAgentAccount):
			return importer.Invalid("--parent, --downstream, --shared-hints and --ignore-agent-account apply only to " +
				"entries (-f), and cannot be combined with --config")
		case conf == "" && (o.WorkDir != "" || o.OwnRoot || o.KeepUpstream):
			return importer.Invalid("--work-dir, --own-root and --keep-upstream require --config")
		case o.OwnRoot && o.KeepUpstream:
			return importer.Invalid("--own-root and --keep-upstream cannot be combined")
		case o.WorkDir != "" && !strings.HasPrefix(o.WorkDir, "/"):
			return importer.Invalid("--work-dir %.200q must be an absolute path", o.WorkDir)
		}
		if domain != "" {
			if o.TrustDomain, err = importedDomain(domain); err != nil {
				return err
			}
		}
		if role != "" {
			if o.AdminRole, err = identity.ParseAdminRole(role); err != nil {
				return err
			}
		}
		if conf != "" {
			return importSPIREConfig(cmd, conf, o)
		}
		data, err := readImported(cmd, entries, maxImportedEntries)
		if err != nil {
			return err
		}
		o.Now = time.Now()
		records, report, err := spire.Entries(entries, data, o)
		if err != nil {
			return err
		}
		return printImported(cmd, records, report)
	}
	return cmd
}

func importSPIREConfig(cmd *cobra.Command, path string, o spire.Options) error {
	data, err := readImported(cmd, path, maxImportedConfig)
	if err != nil {
		return err
	}
	text, report, err := spire.Config(path, data, o)
	if err != nil {
		return err
	}
	if _, err := cmd.OutOrStdout().Write(text); err != nil {
		return err
	}
	return printImportReport(cmd, report)
}

func importConsul() *cobra.Command {
	var o consul.Options
	var paths []string
	var domain string
	cmd := &cobra.Command{
		Use: "consul -f FILE", Short: "Translate Consul's intentions", Args: cobra.NoArgs,
		Long: `Translate Consul's service intentions, as HCL, JSON or Kubernetes resources, into a file for countersign apply that
makes the same decisions. Give all of them at once, because the meaning of each depends on the others. A service becomes
the ID /ns/NAMESPACE/sa/SERVICE unless --service names another.

` + importHelp,
		Example: `  countersign import consul -f intentions.yaml --trust-domain example.org > rules.yaml
  countersign import consul -f api.hcl -f db.hcl --trust-domain example.org --service db=spiffe://example.org/db`,
	}
	f := cmd.Flags()
	f.StringArrayVarP(&paths, "file", "f", nil, "a file with intentions, or - for standard input (repeatable)")
	f.StringVar(&domain, "trust-domain", "", "the trust domain of the services (required)")
	f.BoolVar(&o.DefaultAllow, "default-allow", false, "Consul allows the calls that no intention matches")
	f.BoolVar(&o.AllPods, "all-pods", false,
		"let a wildcard allow every pod with a default ID, also one that was not in Consul's mesh")
	f.BoolVar(&o.WholeSegments, "whole-segments", false, "let the prefix /v1 match /v1 and /v1/..., but not /v10")
	f.StringVar(&o.Namespace, "namespace", "", "the namespace that Consul's default namespace stands for")
	f.BoolVar(&o.Mirror, "mirror-namespaces", false, "a resource's namespace in Kubernetes is its namespace in Consul")
	f.StringVar(&o.Partition, "partition", "default", "the admin partition of the destinations")
	f.StringArrayVar(&o.Peers, "peer", nil,
		"NAME=TRUST-DOMAIN: the trust domain of a peer, or of another partition (repeatable)")
	f.StringArrayVar(&o.Services, "service", nil, "[NAMESPACE/]NAME=SPIFFE-ID: the ID of one service (repeatable)")
	cli.ReadFlags(f, cli.AsTrustDomain, "trust-domain")
	cmd.RunE = func(cmd *cobra.Command, _ []string) (err error) {
		if len(paths) == 0 || domain == "" {
			return importer.Invalid("both -f (a file of Consul intentions) and --trust-domain are required")
		}
		if o.TrustDomain, err = importedDomain(domain); err != nil {
			return err
		}
		var files []consul.File
		for _, path := range paths {
			data, err := readImported(cmd, path, maxImportedRules)
			if err != nil {
				return err
			}
			files = append(files, consul.File{Name: path, Data: data})
		}
		records, report, err := consul.Intentions(files, o)
		if err != nil {
			return err
		}
		return printImported(cmd, records, report)
	}
	return cmd
}

func importedDomain(name string) (spiffeid.TrustDomain, error) {
	td, err := spiffeid.TrustDomainFromString(name)
	if err != nil {
		return td, importer.Invalid("--trust-domain %.100q: %v", name, err)
	}
	return td, nil
}

func readImported(cmd *cobra.Command, path string, limit int64) ([]byte, error) {
	data, err := readInput(cmd, path, limit)
	if errors.Is(err, errTooLarge) {
		return nil, importer.Invalid("%s is larger than %d MiB", path, limit>>20)
	}
	if err := yamlfile.CheckDensity(data); err != nil {
		return nil, importer.Invalid("%s: %v", path, err)
	}
	return data, err
}

func printImported[T any](cmd *cobra.Command, records []*T, report *importer.Report) error {
	values := make([]any, len(records))
	for i, r := range records {
		values[i] = r
	}
	if err := manifest.Write(cmd.OutOrStdout(), values); err != nil {
		return err
	}
	return printImportReport(cmd, report)
}

// printImportReport fails if anything was left out. The lines have names from the imported files, so no part of them is
// laid out as a command to copy.
func printImportReport(cmd *cobra.Command, report *importer.Report) error {
	w := bufio.NewWriter(cmd.ErrOrStderr())
	for _, line := range report.Losses {
		cli.Linef(w, "loses access: %s", line)
	}
	for _, line := range report.Notes() {
		cli.Linef(w, "note: %s", line)
	}
	for _, line := range report.LeftOut {
		cli.Linef(w, "left out: %s", line)
	}
	if err := w.Flush(); err != nil || len(report.LeftOut) == 0 {
		return err
	}
	return fmt.Errorf("the output is incomplete, because %s could not be translated (see \"left out\" above)",
		prose.Count(len(report.LeftOut), "item", "items"))
}
