package admin

import (
	"cmp"
	"crypto/x509"
	"errors"
	"fmt"
	"os"
	"slices"
	"strconv"
	"time"

	"github.com/spf13/cobra"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/audit/anchor"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/certfile"
	"countersign.io/countersign/internal/parse/input"
	"countersign.io/countersign/internal/text/prose"
)

func (a *admin) auditVerify() *cobra.Command {
	var bundle, anchors string
	var collected, unsigned bool
	cmd := &cobra.Command{
		Use: "verify [DIRECTORY | FILE]", Short: "Check an audit log for altered, missing or reordered records",
		Long: `Check the hash chain of a member's audit log, and its checkpoints (records that sign the log so far).
The log is also compared with the hashes that the cluster has stored, to detect truncation. Any fault fails the command.

Without an argument, the command checks the log of the member that it connects to. To check a directory or file offline,
pass the output of "countersign audit anchors" with --anchors. With only --bundle, truncation cannot be detected.
For a compressed file (.jsonl.zst), the search index is checked too.

Changes to records that are newer than both the last checkpoint and the last stored hash cannot be detected.`,
		Example: `  countersign audit verify
  countersign audit anchors > anchors.json
  countersign audit verify --anchors anchors.json /var/lib/countersign/audit
  countersign audit verify --anchors anchors.json --collected /var/log/collected.jsonl`,
		Args: cobra.MaximumNArgs(1),
		RunE: func(cmd *cobra.Command, args []string) error {
			c := audit.VerifyConfig{Collected: collected}
			if bundle != "" {
				var err error
				if c.Roots, err = readAuditRoots(cmd, bundle); err != nil {
					return err
				}
			} else if len(args) > 0 && !unsigned && anchors == "" {
				return fmt.Errorf("%w: verifying a file or directory requires trusted roots. Pass --anchors FILE "+
					"(the output of \"countersign audit anchors\") or --bundle FILE. To check only the hash chain, "+
					"pass --no-signatures", identity.ErrInvalid)
			}
			if anchors != "" {
				set, err := readAnchors(anchors)
				if err != nil {
					return err
				}
				if c.Anchors = (&anchor.Rules{Set: set}); !unsigned {
					c.Roots = cmp.Or(c.Roots, x509.NewCertPool())
					set.AddRoots(c.Roots)
				}
			}
			rep, err := a.verify(cmd, args, &c, unsigned)
			if err != nil {
				return err
			}
			if len(args) > 0 && rep.Records == 0 && len(rep.Faults) == 0 {
				rep.Faults = []audit.Fault{{File: args[0], Seq: 1, Kind: audit.Dropped, Detail: "no audit records " +
					"found"}}
			}
			if err := a.out.Print(cmd.OutOrStdout(), &rep,
				func() cli.Table { return verifyTable(&rep, unsigned) }); err != nil {
				return err
			}
			if n := uint64(len(rep.Faults)) + rep.More; n > 0 {
				return fmt.Errorf("the audit log failed verification with %s. First fault: %s%s",
					prose.Count(n, "fault", "faults"), rep.Faults[0], adviceAfterLoss(&rep, c.Anchors))
			}
			return nil
		},
	}
	cmd.Flags().StringVar(&anchors, "anchors", "", "file with the cluster's roots and audit log hashes, from "+
		"\"countersign audit anchors\"")
	cmd.Flags().StringVar(&bundle, "bundle", "",
		"PEM file with roots to trust for checkpoint signatures, in addition to those in --anchors")
	cmd.Flags().BoolVar(&unsigned, "no-signatures", false, "do not check signatures")
	cmd.Flags().BoolVar(&collected, "collected", false,
		"the file is from a log collector: allow duplicate records, and restarts of the chain by a member without "+
			"audit files")
	return cmd
}

// adviceAfterLoss says how to verify the rest of a log whose first fault may be an acknowledged loss.
//
// The fault stays, because an acknowledgement does not say which records were lost. If it excused the gap, an attacker
// could later widen that gap unnoticed.
func adviceAfterLoss(rep *audit.Report, anchors *anchor.Rules) string {
	if anchors == nil {
		return ""
	}

	var since time.Time
	for _, l := range anchors.Logs {
		switch {
		case l.Member != rep.Member || l.Loss == nil:
		case l.Alarms():
			return ""
		case rep.Faults[0].Seq <= l.Last().Seq:
			since = l.Loss.FoundAt
		}
	}
	if since.IsZero() {
		return ""
	}

	return ". An acknowledgement does not close a gap in the log. To verify only the records since the acknowledged " +
		"loss, run this on that member: `countersign audit anchors > anchors.json && " +
		"countersign audit query --local --since " + since.UTC().Format(time.RFC3339Nano) + " -o json > rest.jsonl " +
		"&& countersign audit verify --anchors anchors.json rest.jsonl`"
}

// readAuditRoots reads --bundle. A bundle that was written for workloads during a migration also has SPIRE's roots,
// which must not vouch for a member.
func readAuditRoots(cmd *cobra.Command, path string) (*x509.CertPool, error) {
	raw, err := input.Read(path)
	if err != nil {
		return nil, fmt.Errorf("reading --bundle: %w", err)
	}
	roots, err := certfile.Parse(raw)
	if len(roots) == 0 {
		return nil, fmt.Errorf("%w: --bundle %s: %v", identity.ErrInvalid, path, err)
	}
	warn := func(what any) { cli.Linef(cmd.ErrOrStderr(), "warning: --bundle %s: %v", path, what) }
	if err != nil {
		warn(err)
	}
	pool, mixed := x509.NewCertPool(), slices.ContainsFunc(roots, identity.NamedAsOurs)
	for _, root := range roots {
		if madeBySPIRE(root) {
			warn(fmt.Sprintf("ignoring %q, because it is a SPIRE root", root.Subject))
			continue
		}
		if mixed && !identity.NamedAsOurs(root) { // an upstream's root does not show whose upstream it was
			warn(fmt.Sprintf("%q is not a Countersign root, but is trusted too. Remove it unless it was this "+
				"cluster's upstream CA", root.Subject))
		}
		pool.AddCert(root)
	}
	return pool, nil
}

// madeBySPIRE recognises SPIRE's self-signed roots: they have a SPIFFE ID, and a serial number in their subject.
func madeBySPIRE(root *x509.Certificate) bool {
	return !identity.NamedAsOurs(root) && root.Subject.SerialNumber != "" &&
		len(root.URIs) == 1 && root.URIs[0].Scheme == "spiffe"
}

func (a *admin) verify(cmd *cobra.Command, paths []string, c *audit.VerifyConfig, unsigned bool) (audit.Report, error) {
	if len(paths) == 0 {
		return a.verifyOnline(cmd, c, unsigned)
	}
	if info, err := os.Stat(paths[0]); err == nil && info.IsDir() {
		return audit.VerifyDir(paths[0], *c)
	}
	return audit.VerifyFiles(paths, *c)
}

// verifyOnline verifies the log that the member serves. A dishonest member could serve a different log, which only
// reading its disk reveals. It adds the cluster's anchors and roots to c, unless c has some.
func (a *admin) verifyOnline(cmd *cobra.Command, c *audit.VerifyConfig, unsigned bool) (audit.Report, error) {
	if c.Anchors == nil { // before the log, which may only grow meanwhile
		set, err := a.fetchAnchors(cmd)
		if err != nil {
			return audit.Report{}, err
		}
		c.Anchors = &anchor.Rules{Set: set, Live: true, Pinned: c.Roots != nil}
	}
	if c.Roots == nil && !unsigned {
		c.Roots = x509.NewCertPool()
		c.Anchors.AddRoots(c.Roots)
	}
	c.Whole = true
	v, n := audit.NewVerifier(*c), 0
	err := a.auditStream(cmd, &adminv1.AuditQuery{}, func(line string) error {
		n++
		v.Line("the member's log", n, []byte(line))
		return nil
	})
	if err == nil {
		err = v.AllowRetention(func() (uint64, error) { return a.firstRecord(cmd) })
	}
	rep := v.Done()
	if n > 0 && errors.Is(err, identity.ErrInvalid) { // the query is valid, so the member has met a damaged file
		rep.Faults = append(rep.Faults, audit.Fault{
			File: "the member's log", Kind: audit.Unreadable, Detail: err.Error(),
		})
	} else if err != nil {
		return audit.Report{}, err
	}
	return rep, nil
}

// firstRecord returns the number of the first record that the member serves, or 0.
func (a *admin) firstRecord(cmd *cobra.Command) (first uint64, err error) {
	enough := errors.New("the first record is enough")
	err = a.auditStream(cmd, &adminv1.AuditQuery{}, func(line string) error {
		if r, err := audit.Parse([]byte(line)); err == nil {
			first = r.Seq
		}
		return enough
	})
	if errors.Is(err, enough) {
		return first, nil
	}
	return 0, err
}

func verifyTable(r *audit.Report, unsigned bool) cli.Table {
	checkpoints := strconv.FormatUint(r.Checkpoints, 10)
	if unsigned {
		checkpoints += " (signatures not checked)"
	}
	signed := fmt.Sprintf("record %d, which is the last", r.Signed)
	if r.Unsigned > 0 {
		signed = fmt.Sprintf("record %d (a running member signs the remaining %d within a minute)",
			r.Signed, r.Unsigned)
	}
	t := cli.Table{Rows: [][]string{
		{"Member:", orDash(r.Member)}, {"Records:", fmt.Sprintf("%d (%d to %d)", r.Records, r.First, r.Last)},
		{"Time:", r.Begins.UTC().Format(time.RFC3339) + " to " + r.Ends.UTC().Format(time.RFC3339)},
		{"Checkpoints:", checkpoints},
		{"Signed up to:", signed},
	}}
	confirmed := "none, so truncation cannot be detected. The cluster first stores a new log's hash after a few " +
		"minutes. For files, pass --anchors"
	if r.Confirmed > 0 {
		confirmed = fmt.Sprintf("record %d matches the hash that the cluster stored at %s", r.Confirmed,
			r.ConfirmedAt.UTC().Format(time.RFC3339))
	}
	if r.Confirmed > 0 || len(r.Faults) == 0 {
		t.Rows = append(t.Rows, []string{"Confirmed:", confirmed})
	}
	for _, note := range r.Notes {
		t.Rows = append(t.Rows, []string{"Note:", note})
	}
	if r.Removed > 0 {
		t.Rows = append(t.Rows, []string{"Retention:", fmt.Sprintf("deleted the records up to %d", r.Removed)})
	}
	if r.Resaved {
		t.Rows = append(t.Rows, []string{
			"Converted:", "the file's encoding or line endings were changed, so a search may miss records",
		})
	}
	if r.Torn > 0 {
		t.Rows = append(t.Rows, []string{
			"Incomplete:", fmt.Sprintf("the last line is incomplete (%s), because of a write in progress or a crash",
				prose.Count(r.Torn, "byte", "bytes")),
		})
	}
	if len(r.Faults) == 0 {
		t.Rows = append(t.Rows, []string{"Result:", "nothing altered, dropped or moved"})
	}
	for _, f := range r.Faults {
		t.Rows = append(t.Rows, []string{"FAULT:", f.String()})
	}
	if r.More > 0 {
		t.Rows = append(t.Rows, []string{"FAULT:", fmt.Sprintf("and %d more", r.More)})
	}
	return t
}
