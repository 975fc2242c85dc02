package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"github.com/spiffe/go-spiffe/v2/spiffeid"
	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/cmd/internal/exit"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/server/change/manifest"
)

// recordTime is what each record adds to --timeout, which is meant for one change.
const recordTime = 10 * time.Millisecond

// massDeleteTime is the default --timeout of a mass deletion, because the files do not show how large that is.
const massDeleteTime = 5 * time.Minute

const manifestHelp = `The files are YAML or JSON, as "countersign export" prints them. A file of intentions is valid
too. A directory is searched recursively for files that end in .yaml, .yml or .json.

  entries:
    - spiffe_id: spiffe://example.org/web
      selectors: [k8s:cluster:main, k8s:ns:shop, k8s:sa:web]
  intentions:
    - {from: spiffe://example.org/web, to: spiffe://example.org/api, action: allow, ports: [8080]}
  secret_policies:
    - {prefix: shop/, id: spiffe://example.org/web, can: [read]}`

func exportCommand(a *admin) *cobra.Command {
	var owner string
	var schema bool
	cmd := &cobra.Command{
		Use: "export", Short: "Print the configuration as a file for apply", Args: cobra.NoArgs,
		Long: `Print the configuration as a file for apply: entries, intentions, secret policies, federations, identity
providers, role bindings and Kubernetes clusters, and the settings of ACME accounts. It has no secret values. The
output is YAML, or JSON with -o json.`,
		Example: `  countersign export > all.yaml
  countersign export --owner git -o json
  countersign export --schema > countersign.schema.json`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if schema {
				raw, err := manifest.Schema()
				if err == nil {
					_, err = fmt.Fprintf(cmd.OutOrStdout(), "%s\n", raw)
				}
				return err
			}
			write := manifest.Write
			if a.out.String() == "json" {
				write = manifest.WriteJSON
			}
			return a.download(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				values, err := manifest.Export(ctx, conn, owner)
				if err != nil {
					return err
				}
				return write(cmd.OutOrStdout(), values)
			})
		},
	}
	a.flags(cmd)
	cmd.Flags().StringVar(&owner, "owner", "", "only the records of this owner")
	cmd.Flags().BoolVar(&schema, "schema", false, "print the JSON Schema of the files, for editors; needs no member")
	return cmd
}

func diffCommand(a *admin) *cobra.Command {
	return a.manifestCommand(true, a.declare(&cobra.Command{
		Use: "diff -f PATH", Short: "Show what apply would change, and who would gain or lose access",
		Long: `Show what apply would change, and who would gain or lose access. The role reader is enough, and the output names the
role that a change needs if you could not apply it. The exit code is 0 if nothing would change, and 7 if something would.
With --strict, it is 1 if a change has a warning, or if an operator of your scope could not apply it.

The output also names the identities, calls and secrets that are in use and would be cut. That never stops a change.

With -o markdown, the output suits a comment on a pull request. docs/admin/apply.md is the guide.

` + manifestHelp,
		Example: `  countersign diff -f conf/ --owner git --prune
  countersign diff -f conf/ --owner git --prune --strict --unlisted -o markdown > comment.md`,
	}, behaviour{strict: true, accept: true}))
}

func applyCommand(a *admin) *cobra.Command {
	return a.manifestCommand(false, a.declare(&cobra.Command{
		Use: "apply -f PATH", Short: "Make the configuration match files, in one atomic change",
		Long: `Make the configuration match files. All changes take effect at once, or none does, so the command is safe to repeat.
Each change needs the role that its own command needs. Records that the files do not mention stay, unless they belong
to --owner and you give --prune.

` + manifestHelp,
		Example: `  countersign apply -f conf/ --owner git --prune
  countersign apply -f conf/ --dry-run
  countersign apply -f - < all.yaml`,
	}, behaviour{dryRun: true, strict: true, accept: true}))
}

// manifestCommand completes diff or apply.
func (a *admin) manifestCommand(diff bool, cmd *cobra.Command) *cobra.Command {
	var paths []string
	var scope string
	o := &adminv1.ApplyOptions{}
	a.flags(cmd)
	f := cmd.Flags()
	fileFlags(cmd, &paths, &o.AllowEmpty)
	f.StringVar(&o.Owner, "owner", "", "mark the records as managed by this owner, such as git")
	f.BoolVar(&o.Prune, "prune", false, "delete the records of --owner that are not in the files")
	f.StringVar(&scope, "scope", "", "change and prune only the records of this scope")
	f.StringVar(&o.TakeFrom, "take-from", "", "transfer records from this owner to --owner")
	f.BoolVar(&o.AllowMassDelete, "allow-mass-delete", false,
		"let --prune delete more than 100 records, or more than 3 and more than half of the owner's")
	f.BoolVar(&o.Unlisted, "unlisted", false, "also report the stored records that are not in the files")
	f.BoolVar(&o.Untried, "untried", false,
		"register Kubernetes clusters even if their API servers cannot be reached yet")
	cmd.Args = cobra.NoArgs
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		o.AsApply, o.Strict = isDryRun(cmd), callsStrictly(cmd)
		dry := diff || o.AsApply
		if err := limitToScope(o, scope); err != nil {
			return err
		}
		in, err := readFiles(cmd, paths, o.AllowEmpty)
		if err != nil {
			return err
		}
		if len(in.Faults.Lines) > 0 {
			return a.reportFaults(cmd, append(in.Faults.Lines, a.furtherFaults(cmd, in.Records, o)...),
				identity.ErrInvalid)
		}
		if diff {
			askInUse(cmd)
		}
		answer, err := a.sendManifests(cmd, in.Records, o, dry)
		if len(answer.GetFaults()) > 0 {
			return a.reportFaults(cmd, answer.Faults, err)
		}
		if err == nil && o.Strict && slices.ContainsFunc(answer.Changes, isBarred) {
			err = fmt.Errorf("%w: apply would refuse these files as a whole. Remove the changes that cannot be "+
				"applied, or have the team that owns those records make them", identity.ErrPrecondition)
		}
		err = a.reportChanges(cmd, answer, dry, err)
		if err == nil && diff && len(answer.Changes) > 0 {
			return &exit.Error{Code: cli.ExitDiffers, Err: errors.New("the cluster differs from the files")}
		}
		return err
	}
	return cmd
}

// limitToScope adds the value of --scope, which may be empty, to the options.
func limitToScope(o *adminv1.ApplyOptions, scope string) error {
	switch {
	case strings.Contains(o.Owner, "@"):
		return manifest.CheckOwner(o.Owner)
	case scope != "":
		o.Owner += "@" + scope
	}
	return nil
}

// fileFlags adds what all commands that read the files have. The command must have -o already.
func fileFlags(cmd *cobra.Command, paths *[]string, allowEmpty *bool) {
	cmd.Flags().StringArrayVarP(paths, "file", "f", nil, "a file, a directory, or - for standard input (repeatable)")
	cmd.Flags().BoolVar(allowEmpty, "allow-empty", false, "accept an empty file, or no records at all")
	cmd.Annotations = map[string]string{cli.WritesMarkdown: "true"}
	cmd.Flag("output").Usage = "output format: table, json, yaml, or markdown for a comment on a pull request"
}

func validateCommand(a *admin) *cobra.Command {
	var paths []string
	var allowEmpty bool
	var domain string
	cmd := &cobra.Command{
		Use: "validate -f PATH", Short: "Check files for apply, without a cluster", Args: cobra.NoArgs,
		Long: `Check files for apply, without a cluster: their syntax, the values of each record, and duplicate records.
Only diff finds what depends on the cluster, such as warnings, roles and the presets of identity providers.
The exit code is 0 if the files are valid, and 2 if they are not.`,
		Example: "  countersign validate -f conf/ --trust-domain example.org",
		RunE: func(cmd *cobra.Command, _ []string) error {
			in, err := readFiles(cmd, paths, allowEmpty)
			if err != nil {
				return err
			}
			if !cmd.Flags().Changed("trust-domain") {
				domain = cmp.Or(in.TrustDomain(), "unknown.invalid")
			}
			td, err := spiffeid.TrustDomainFromString(domain)
			if err != nil {
				return fmt.Errorf("%w: --trust-domain %.100q: %v", identity.ErrInvalid, domain, err)
			}
			in.Check(td, time.Now())
			if len(in.Faults.Lines) > 0 {
				return a.reportFaults(cmd, in.Faults.Lines, identity.ErrInvalid)
			} else if len(in.Records) == 0 && !allowEmpty {
				return a.reportFaults(cmd, []string{"the files contain no records. If that is intended, add " +
					"--allow-empty"},
					identity.ErrInvalid)
			}
			return a.out.Print(cmd.OutOrStdout(), map[string]any{"records": len(in.Records), "faults": []string{}},
				lineTable(fmt.Sprintf("The files are valid (%s)", prose.Count(len(in.Records), "record", "records"))))
		},
	}
	a.out.Flag(cmd)
	fileFlags(cmd, &paths, &allowEmpty)
	cmd.Flags().StringVar(&domain, "trust-domain", "",
		"the cluster's trust domain (default the one that most records name)")
	cli.ReadFlags(cmd.Flags(), cli.AsTrustDomain, "trust-domain")
	return cmd
}

// readFiles also reads pipes and terminals. An interrupt ends the wait for them.
func readFiles(cmd *cobra.Command, paths []string, allowEmpty bool) (*manifest.Input, error) {
	if len(paths) == 0 || slices.Contains(paths, "") {
		return nil, fmt.Errorf("%w: -f is required. Give a file, a directory, or - for standard input",
			identity.ErrInvalid)
	}
	in, done := &manifest.Input{AllowEmpty: allowEmpty}, make(chan struct{})
	go func() {
		defer close(done)
		in.ReadPaths(paths, cmd.InOrStdin())
	}()
	select {
	case <-done:
		return in, nil
	case <-cmd.Context().Done():
		return nil, cmd.Context().Err()
	}
}

func (a *admin) sendManifests(cmd *cobra.Command, records []manifest.Record, o *adminv1.ApplyOptions,
	dry bool) (answer *adminv1.ApplyResponse, err error) {
	timeout := a.timeout
	if o.Prune && o.AllowMassDelete {
		timeout = a.timeoutOr(cmd, massDeleteTime)
	}
	if timeout > 0 {
		timeout += time.Duration(len(records)) * recordTime
	}
	err = a.connectFor(cmd, timeout, func(ctx context.Context, conn *grpc.ClientConn) (err error) {
		answer, err = manifest.Apply(ctx, conn, records, o, dry)
		return api.FromStatus(err)
	})
	return answer, err
}

// furtherFaults asks a member about the records that could be read, so that one run finds all faults.
func (a *admin) furtherFaults(cmd *cobra.Command, records []manifest.Record, o *adminv1.ApplyOptions) []string {
	if len(records) == 0 {
		return nil
	}
	only := &adminv1.ApplyOptions{Owner: o.Owner, TakeFrom: o.TakeFrom, Untried: o.Untried, AllowEmpty: true}
	answer, _ := a.sendManifests(cmd, records, only, true) // the command fails anyway
	return answer.GetFaults()
}
