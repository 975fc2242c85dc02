package admin

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/api/warning"
	"countersign.io/countersign/cmd/internal/admin/secretfile"
	"countersign.io/countersign/cmd/internal/admin/secretimport"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
)

func (a *admin) secretImport() *cobra.Command {
	var files []string
	var opts secretfile.Options
	var ttl time.Duration
	var replace bool
	cmd := a.declare(&cobra.Command{
		Use: "import -f FILE", Short: "Import Kubernetes Secret manifests, or an export of Vault's KV version 2",
		Long: `Import Kubernetes Secret manifests, or an export of Vault's KV version 2.

Manifests are YAML or JSON, with any number of documents and lists. Each key of data and stringData becomes the secret
NAMESPACE/NAME/KEY. Service account tokens, Helm releases, empty values and other kinds are skipped with a warning.

An export is JSON: an object that maps each path to the output of "vault kv get -format=json", or to its data. One such
output alone needs --name. Each path becomes one secret, whose value is the JSON object. A deletion_time becomes
its expiry, unless --ttl is sooner. Warnings name what is not kept, such as labels and custom_metadata. A nested
export, in which folders are objects, is rejected, because it cannot be told from a secret whose fields are objects.

The whole file is checked before anything is written. Secrets that exist are kept, so an import that was interrupted
can be repeated. --overwrite reads them, which is audited, and adds a version to those that differ. --ttl never extends
the life of an unchanged secret. Notes name the secrets that expire sooner. If neither the file nor --ttl gives an expiry,
a new version keeps the previous version's lifetime. With --ttl 0, it does not expire.`,
		Example: `  kubectl get secrets -n shop -o yaml | countersign secret import -f - --prefix prod/ --dry-run
  vault kv get -format=json secret/shop/db | countersign secret import -f - --name shop/db
  countersign secret import -f export.json --overwrite --ttl 720h`,
		Args: cobra.NoArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if len(files) != 1 {
				return fmt.Errorf("%w: -f is required exactly once. Give a file, or - for standard input",
					identity.ErrInvalid)
			}
			if err := checkSecretTTL(ttl); err != nil {
				return err
			}
			opts.Nested = slices.Contains(accepted(cmd), string(warning.NestedSecret))
			file, err := readExport(cmd, files[0], opts)
			if err != nil {
				return err
			}
			return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				im := secretimport.Importer{
					Client: adminv1.NewSecretsClient(conn), Limit: a.oneCall, Progress: importProgress(cmd), TTL: ttl,
					NoExpiry: ttl == 0 && cmd.Flags().Changed("ttl"),
				}
				steps, err := im.Plan(ctx, file.Secrets, replace)
				lostAlerts := lostAlertWarnings(steps)
				warn(cmd, lostAlerts...)
				file.Notes = append(file.Notes, lostAlerts...)

				if err == nil && callsStrictly(cmd) {
					n := len(file.Skipped) + len(file.Notes)
					if slices.ContainsFunc(steps, isKept) {
						warn(cmd, keptWarning)
						n++
					}
					if refusal := refuseIfStrict(cmd, n); refusal != nil {
						return refusal
					}
				}
				if err == nil && isDryRun(cmd) {
					err = im.Try(ctx, adminv1.NewPreviewClient(conn), steps)
				} else if err == nil {
					err = im.Write(ctx, steps)
				}
				if err != nil {
					return err
				}

				// These notes do not count for --strict, or it would stop every repetition of an import.
				for _, note := range slices.Concat(keptLifetimeNotes(steps), earlyExpiryNotes(steps, ttl)) {
					cli.Messagef(cmd.ErrOrStderr(), "note: %s", note)
					file.Notes = append(file.Notes, note)
				}
				return a.printImport(cmd, steps, file, isDryRun(cmd))
			})
		},
	}, behaviour{dryRun: true, strict: true, accept: true})
	f := cmd.Flags()
	f.StringArrayVarP(&files, "file", "f", nil, "the file to import, 64 MiB at most; - is standard input")
	f.StringVar(&opts.Prefix, "prefix", "", "put all names below this prefix, such as prod/")
	f.StringVar(&opts.Namespace, "namespace", "", "the namespace of manifests that name none")
	f.StringVar(&opts.Name, "name", "", "the name for a single output of vault kv get, which holds no path")
	f.DurationVar(&ttl, "ttl", 0,
		"the new versions expire after this time at the latest; 0: only as the file says")
	f.BoolVar(&replace, "overwrite", false, "add a version to secrets that exist with another value")
	return cmd
}

const keptWarning = "existing secrets were kept, and may differ from the file. To update those that differ, add " +
	"--overwrite"

func isKept(s secretimport.Step) bool { return s.Action == secretimport.Keep }

func lostAlertWarnings(steps []secretimport.Step) (warnings []string) {
	for _, s := range steps {
		if s.InheritsShortLife() {
			warnings = append(warnings, lostAlertWarning(s.Name, time.Until(s.Expires))+
				` Before then, store a new version with "countersign secret put NAME --ttl DURATION"`)
		}
	}
	return warnings
}

func keptLifetimeNotes(steps []secretimport.Step) (notes []string) {
	for _, s := range steps {
		if kept := s.KeptLifetime(); kept > 0 {
			notes = append(notes, fmt.Sprintf("the new version of %s expires at %s%s",
				s.Name, s.Expires.UTC().Format(time.RFC3339), cli.KeptLifetime(int64(kept/time.Second))))
		}
	}
	return notes
}

func earlyExpiryNotes(steps []secretimport.Step, ttl time.Duration) (notes []string) {
	for _, s := range steps {
		if s.ExpiresEarly(ttl) {
			notes = append(notes, fmt.Sprintf("%s keeps its expiry of %s, which is earlier than --ttl",
				s.Name, s.Expires.UTC().Format(time.RFC3339)))
		}
	}
	if len(notes) > 0 {
		notes = append(notes, "an import does not extend an expiry. To renew a secret, store its value again with "+
			`"countersign secret put NAME --ttl DURATION"`)
	}
	return notes
}

func readExport(cmd *cobra.Command, name string, opts secretfile.Options) (*secretfile.File, error) {
	data, err := readInput(cmd, name, secretfile.MaxBytes)
	defer clear(data)
	if name == "-" {
		name = "standard input"
	}
	if errors.Is(err, errTooLarge) {
		return nil, fmt.Errorf("%w: %s is larger than %d MiB. Split it, and import each part",
			identity.ErrInvalid, name, secretfile.MaxBytes>>20)
	}
	if err != nil {
		return nil, err
	}
	file, err := secretfile.Parse(name, data, opts)
	if err != nil {
		return nil, err
	}
	warn(cmd, file.Skipped...)
	warn(cmd, file.Notes...)
	return file, nil
}

func (a *admin) printImport(cmd *cobra.Command, steps []secretimport.Step, file *secretfile.File, dry bool) error {
	count := map[string]int{}
	t := cli.Table{Header: []string{"NAME", "ACTION", "BYTES"}}
	for _, s := range steps {
		count[s.Action]++
		t.Rows = append(t.Rows, []string{s.Name, s.Action, fmt.Sprint(s.Bytes)})
	}
	summary := fmt.Sprintf("%d created, %d overwritten, %d unchanged, %d kept, %d skipped",
		count[secretimport.Create], count[secretimport.Overwrite], count[secretimport.Unchanged],
		count[secretimport.Keep], len(file.Skipped))
	if dry {
		summary = "Nothing was changed (--dry-run). The result would be " + summary
	}
	t.Rows = append(t.Rows, []string{summary})
	if count[secretimport.Keep] > 0 {
		warn(cmd, keptWarning)
	}
	return a.out.Print(cmd.OutOrStdout(), struct {
		DryRun  bool                `json:"dry_run"`
		Secrets []secretimport.Step `json:"secrets"`
		Skipped []string            `json:"skipped,omitempty"`
		Notes   []string            `json:"notes,omitempty"`
	}{dry, steps, file.Skipped, file.Notes}, func() cli.Table { return t })
}

// stepProgress counts on one line of a terminal, and otherwise prints an occasional line.
type stepProgress struct {
	cmd             *cobra.Command
	what            string
	all             int
	last            time.Time
	terminal, shown bool
}

func importProgress(cmd *cobra.Command) func(string, int) (func(int), func()) {
	return func(what string, all int) (func(int), func()) {
		p := &stepProgress{cmd: cmd, what: what, all: all, last: time.Now(), terminal: isTerminal(cmd.ErrOrStderr())}
		return p.at, p.end
	}
}

func (p *stepProgress) at(done int) {
	every, format := 5*time.Second, "%s: %d of %d\n"
	if p.terminal {
		every, format = 100*time.Millisecond, "\r%s: %d of %d"
	}
	if time.Since(p.last) >= every {
		p.last, p.shown = time.Now(), true
		p.cmd.PrintErrf(format, p.what, done, p.all)
	}
}

func (p *stepProgress) end() {
	if p.terminal && p.shown {
		p.cmd.PrintErr("\r\x1b[K")
	}
}
