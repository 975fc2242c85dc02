package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/cmd/internal/auditwords"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/parse/duration"
)

func auditCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "audit", Short: "Search the audit log, and check it for tampering",
		Long: `Each member writes every decision to its own audit log before the decision takes effect.
"audit tail" and "audit query" merge the logs of all members by time, and warn if a member's records are missing.
Missing records change the exit code only with --require-all. docs/reference/audit-log.md describes the records.`,
	}
	a.flags(cmd)
	cmd.AddCommand(a.auditTail(), a.auditQuery(), a.auditVerify(), a.auditAnchors(), a.auditAcknowledge())
	return cmd
}

// auditFilter holds the flags by which tail and query select records.
type auditFilter struct {
	since, until      string
	actions           []string
	outcome, who, on  string
	local, requireAll bool
	changes           bool
	overridden        []string // warnings about flags that were given twice
}

func (f *auditFilter) flags(cmd *cobra.Command) {
	fl := cmd.Flags()
	fl.StringSliceVar(&f.actions, "action", nil,
		"only these actions: a full name, a prefix such as \"secret.\", or a keyword such as \"ban\" (repeatable)")
	fl.Var(f.single("outcome", &f.outcome), "outcome",
		"only this outcome: attempted, ok (allowed), refused (denied) or failed")
	cli.ReadFlags(fl, cli.AsWord, "outcome")
	fl.Var(f.single("who", &f.who), "who",
		"only actions by this caller: a node, a person, or part of a SPIFFE ID, pod name, uid or address")
	fl.Var(f.single("on", &f.on), "on",
		"only records about this object: part of a SPIFFE ID, entry, secret, workload, serial number or request ID")
	fl.BoolVar(&f.local, "local", false, "only the records of the member that you connect to")
	fl.BoolVar(&f.requireAll, "require-all", false, "fail with exit code 5 if records of a member may be missing")
}

// query also returns warnings about the parts that can match nothing.
func (f *auditFilter) query(now time.Time) (*adminv1.AuditQuery, []string, error) {
	if f.local && f.requireAll {
		return nil, nil, fmt.Errorf("%w: --local and --require-all cannot be used together, because --local reads "+
			"only one member's log",
			identity.ErrInvalid)
	}
	q := &adminv1.AuditQuery{}
	for _, x := range []struct {
		name, value string
		to          **timestamppb.Timestamp
	}{{"--since", f.since, &q.Since}, {"--until", f.until, &q.Until}} {
		if x.value == "" {
			continue
		}
		d, notAgo := duration.Parse(x.value)
		if notAgo == nil {
			*x.to = timestamppb.New(now.Add(-d))
			continue
		}
		t, err := time.Parse(time.RFC3339, x.value)
		if err != nil {
			err = fmt.Errorf("%w: %s %q must be a time such as 2027-01-31T12:00:00Z, or how long ago, such as 2h or 1d",
				identity.ErrInvalid, x.name, x.value)
			if !errors.Is(notAgo, duration.ErrSyntax) {
				err = fmt.Errorf("%w (%v)", err, notAgo)
			}
			return nil, nil, err
		}
		*x.to = timestamppb.New(t)
	}
	r, warnings := auditwords.Filter{
		Since: api.TimeFromWire(q.Since), Until: api.TimeFromWire(q.Until),
		Actions: f.actions, Outcome: f.outcome, Who: f.who, On: f.on,
	}.Resolve(now)
	q.Actions, q.Outcome, q.Who, q.Subject = r.Actions, r.Outcome, r.Who, r.On
	if f.changes && q.Outcome == string(audit.Attempted) {
		return nil, nil, fmt.Errorf("%w: --changes shows the outcome of each attempt, so it cannot be used with "+
			"--outcome attempted", identity.ErrInvalid)
	}
	if f.changes && len(q.Actions) == 0 {
		q.Actions = auditwords.ChangeActions()
	}
	if f.changes && !slices.ContainsFunc(q.Actions, auditwords.NewChanges(false).SelectedBy) {
		warnings = append(warnings, "--action selects no change, so no record matches. Leave out --changes")
	}
	return q, append(warnings, f.overridden...), nil
}

func (a *admin) auditTail() *cobra.Command {
	f := &auditFilter{}
	n := uint32(20)
	follow := false
	cmd := &cobra.Command{
		Use: "tail", Short: "Show the newest audit records, or follow the log with -f", Args: cobra.NoArgs,
		Example: `  countersign audit tail -f
  countersign audit tail -f --outcome refused
  countersign audit tail -n 100 --action admin. -o json`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			q, warnings, err := f.query(time.Now())
			if err != nil {
				return err
			}
			warn(cmd, warnings...)
			q.Tail, q.Follow = n, follow
			if n == 0 {
				q.Since = timestamppb.Now()
			}
			err = a.printRecords(cmd, q, f)
			if follow && cmd.Context().Err() != nil {
				return nil // an interrupt is the usual way to end the command
			}
			return err
		},
	}
	f.flags(cmd)
	cmd.Flags().Uint32VarP(&n, "lines", "n", n, "number of records to show")
	cmd.Flags().BoolVarP(&follow, "follow", "f", false, "keep printing new records as they are written")
	cli.ReadFlags(cmd.Flags(), cli.Verbatim, "lines")
	return cmd
}

func (a *admin) auditQuery() *cobra.Command {
	f := &auditFilter{}
	cmd := &cobra.Command{
		Use: "query", Short: "Search the audit log by time, caller, action or object", Args: cobra.NoArgs,
		Example: `  countersign audit query --since 24h --on spiffe://example.org/ns/prod/sa/web
  countersign audit query --action connect --outcome refused --since 10m
  countersign audit query --changes --since 24h
  countersign audit query --local --action audit.
  countersign audit query --on 7cd1a05e        # find a certificate by part of its serial number
  countersign audit query --since 2027-01-31T00:00:00Z --until 2027-02-01T00:00:00Z --action admin. -o json`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			q, warnings, err := f.query(time.Now())
			if err != nil {
				return err
			}
			warn(cmd, warnings...)
			return a.printRecords(cmd, q, f)
		},
	}
	f.flags(cmd)
	cmd.Flags().BoolVar(&f.changes, "changes", false,
		"only changes to the configuration and to secrets, each on one line with the fields that changed")
	cmd.Flags().StringVar(&f.since, "since", "", "start of the period: an RFC 3339 time, or how long ago, such as 2h")
	cmd.Flags().StringVar(&f.until, "until", "", "end of the period (exclusive): an RFC 3339 time, or how long ago, "+
		"such as 2h")
	return cmd
}

// printRecords prints the records of the cluster, or of one member.
func (a *admin) printRecords(cmd *cobra.Command, q *adminv1.AuditQuery, f *auditFilter) error {
	progress := cli.NewStatusLine(cmd.ErrOrStderr())
	p := &recordPrinter{
		to: cmd.OutOrStdout(), progress: progress, json: a.out.JSON(), wide: a.out.Wide(), withMember: !f.local,
	}
	if f.changes {
		p.changes = auditwords.NewChanges(q.Outcome == string(audit.Refused))
	}
	own := func(m *adminv1.AuditRecords) error { return p.print(m) }
	var incomplete error // with --require-all
	missing := func(warnings ...string) {
		if warn(cmd, warnings...); f.requireAll && len(warnings) > 0 {
			incomplete = fmt.Errorf("%w: some audit records may be missing, and --require-all is set",
				identity.ErrUnavailable)
		}
	}
	return a.streaming(cmd, func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
		defer func() {
			if err == nil && !p.printed {
				warn(cmd, doubtsAboutNames(ctx, conn, q)...)
			}
			if err == nil {
				warn(cmd, machineSearch{conn, f.local}.doubts(ctx, q, p.printed)...)
			}
		}()
		defer progress.Clear()
		if q.Follow {
			warn(cmd, machineSearch{conn, f.local}.doubtsBeforeFollowing(ctx, q)...)
		}
		if f.local {
			if err := ownRecords(ctx, conn, q, own); err != nil {
				return err
			}
			return p.finish()
		}
		stream, err := adminv1.NewAuditClient(conn).QueryCluster(ctx, q)
		if err == nil {
			err = eachMessage(stream, func(m *adminv1.ClusterRecords) error {
				progress.Clear()
				missing(m.Warnings...)
				if err := p.print(m); err != nil || !q.Follow {
					return err
				}
				return incomplete
			})
		}
		if err == nil {
			err = p.finish()
		}
		return cmp.Or(err, incomplete)
	})
}

// auditStream streams the records of one member.
func (a *admin) auditStream(cmd *cobra.Command, q *adminv1.AuditQuery, f func(line string) error) error {
	return a.streaming(cmd, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		return ownRecords(ctx, conn, q, func(m *adminv1.AuditRecords) error {
			for _, line := range m.Lines {
				if err := f(line); err != nil {
					return err
				}
			}
			return nil
		})
	})
}

// streaming connects to the member. It sets no deadline: there may be many records, or the caller follows the log.
func (a *admin) streaming(cmd *cobra.Command, use func(context.Context, grpc.ClientConnInterface) error) error {
	ctx, cancel := context.WithCancel(cmd.Context())
	defer cancel()
	l, err := a.target.Dial(ctx)
	if err != nil {
		return err
	}
	defer l.Close()
	err = use(ctx, l.Conn)
	if _, remote := status.FromError(err); err == nil || !remote {
		return err
	}
	return l.Explain(err)
}

func ownRecords(ctx context.Context, conn grpc.ClientConnInterface, q *adminv1.AuditQuery,
	f func(*adminv1.AuditRecords) error) error {
	stream, err := adminv1.NewAdminClient(conn).QueryAudit(ctx, q)
	if err != nil {
		return err
	}
	return eachMessage(stream, f)
}

func eachMessage[M any](stream grpc.ServerStreamingClient[M], f func(*M) error) error {
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err == nil {
			err = f(m)
		}
		if err != nil {
			return err
		}
	}
}
