package admin

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"strings"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/types/known/timestamppb"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/audit"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/typed"
)

func auditCommand(a *admin) *cobra.Command {
	cmd := &cobra.Command{
		Use: "audit", Short: "See what the members decided, and check that nobody changed the record of it",
		Long: `Every decision of a member is in its audit log before it takes effect. Each member has its own log.
tail and query merge the logs of all members by time, and warn of any member whose records are missing; that changes no exit code.
docs/AUDIT.md describes the records.`,
	}
	a.flags(cmd)
	cmd.AddCommand(a.auditTail(), a.auditQuery(), a.auditVerify())
	return cmd
}

// auditFilter holds the flags by which tail and query select records.
type auditFilter struct {
	since, until     string
	actions          []string
	outcome, who, on string
	local            bool
}

func (f *auditFilter) flags(cmd *cobra.Command) {
	fl := cmd.Flags()
	fl.StringSliceVar(&f.actions, "action", nil,
		"only these actions; one that ends with a dot selects all that begin with it, such as issue. (repeatable)")
	fl.StringVar(&f.outcome, "outcome", "", "only this outcome: attempted, ok, refused or failed")
	fl.StringVar(&f.who, "who", "", "only what this did: a part of a SPIFFE ID, uid, address or kind")
	fl.StringVar(&f.on, "on", "",
		"only what concerns this: a part of a SPIFFE ID, entry, secret, workload, serial number or request ID")
	fl.BoolVar(&f.local, "local", false, "only the records of the member that is asked")
}

func (f *auditFilter) query(now time.Time) (*adminv1.AuditQuery, error) {
	q := &adminv1.AuditQuery{Actions: f.actions, Outcome: f.outcome, Who: f.who, Subject: f.on}
	for _, x := range []struct {
		name, value string
		to          **timestamppb.Timestamp
	}{{"--since", f.since, &q.Since}, {"--until", f.until, &q.Until}} {
		if x.value == "" {
			continue
		}
		d, notAgo := typed.Duration(x.value)
		if notAgo == nil {
			*x.to = timestamppb.New(now.Add(-d))
			continue
		}
		t, err := time.Parse(time.RFC3339, x.value)
		if err != nil {
			return nil, fmt.Errorf("%w: %s %q: want a time such as 2027-01-31T12:00:00Z, or how long ago (%v)",
				identity.ErrInvalid, x.name, x.value, notAgo)
		}
		*x.to = timestamppb.New(t)
	}
	return q, nil
}

func (a *admin) auditTail() *cobra.Command {
	f := &auditFilter{}
	n := uint32(20)
	follow := false
	cmd := &cobra.Command{
		Use: "tail", Short: "Show the newest records, and with -f those to come", Args: cobra.NoArgs,
		Example: `  countersign audit tail -f
  countersign audit tail -f --outcome refused
  countersign audit tail -n 100 --action admin. -o json`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			q, err := f.query(time.Now())
			if err != nil {
				return err
			}
			q.Tail, q.Follow = n, follow
			if n == 0 {
				q.Since = timestamppb.Now()
			}
			err = a.printRecords(cmd, q, f.local)
			if follow && cmd.Context().Err() != nil {
				return nil // an interrupt is the usual way to end the command
			}
			return err
		},
	}
	f.flags(cmd)
	cmd.Flags().Uint32VarP(&n, "lines", "n", n, "how many")
	cmd.Flags().BoolVarP(&follow, "follow", "f", false, "go on with what is recorded from now on")
	return cmd
}

func (a *admin) auditQuery() *cobra.Command {
	f := &auditFilter{}
	cmd := &cobra.Command{
		Use: "query", Short: "Show the records of a time, of somebody, or about something", Args: cobra.NoArgs,
		Example: `  countersign audit query --since 24h --on spiffe://example.org/ns/prod/sa/web
  countersign audit query --action connect --outcome refused --since 10m
  countersign audit query --local --action audit.
  countersign audit query --on 7cd1a05e        # which request got the certificate whose serial number ends so?
  countersign audit query --since 2027-01-31T00:00:00Z --until 2027-02-01T00:00:00Z --action admin. -o json`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			q, err := f.query(time.Now())
			if err != nil {
				return err
			}
			return a.printRecords(cmd, q, f.local)
		},
	}
	f.flags(cmd)
	cmd.Flags().StringVar(&f.since, "since", "", "from this time on, or from so long ago")
	cmd.Flags().StringVar(&f.until, "until", "", "before this time, or before so long ago")
	return cmd
}

// printRecords prints the records of the cluster, or of one member.
func (a *admin) printRecords(cmd *cobra.Command, q *adminv1.AuditQuery, local bool) error {
	show := func(line string) error { return a.printRecord(cmd.OutOrStdout(), line, !local) }
	if local {
		return a.auditStream(cmd, q, show)
	}
	return a.streaming(cmd, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		stream, err := adminv1.NewAuditClient(conn).QueryCluster(ctx, q)
		if err == nil {
			err = eachLine(stream, show, func(m *adminv1.ClusterRecords) []string {
				warn(cmd, m.Warnings...)
				return m.Lines
			})
		}
		if status.Code(err) != codes.Unimplemented {
			return err
		}
		warn(cmd, "the member runs an older version, and shows only its own records: ask the other members too")
		return ownRecords(ctx, conn, q, show)
	})
}

// auditStream streams the records of one member.
func (a *admin) auditStream(cmd *cobra.Command, q *adminv1.AuditQuery, f func(line string) error) error {
	return a.streaming(cmd, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		return ownRecords(ctx, conn, q, f)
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
	f func(line string) error) error {
	stream, err := adminv1.NewAdminClient(conn).QueryAudit(ctx, q)
	if err != nil {
		return err
	}
	return eachLine(stream, f, (*adminv1.AuditRecords).GetLines)
}

func eachLine[M any](stream grpc.ServerStreamingClient[M], f func(line string) error, linesOf func(*M) []string) error {
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		} else if err != nil {
			return err
		}
		for _, line := range linesOf(m) {
			if err := f(line); err != nil {
				return err
			}
		}
	}
}

// printRecord prints a log line unchanged, or a summary of it in table format.
func (a *admin) printRecord(w io.Writer, line string, withMember bool) error {
	if a.out.JSON() {
		_, err := fmt.Fprintln(w, cli.HarmlessJSON([]byte(line))) // it changes only a damaged line
		return err
	}
	r, err := audit.Parse([]byte(line))
	if err != nil {
		_, err := fmt.Fprintf(w, "%q is damaged: run countersign audit verify\n", line)
		return err
	}
	summary := recordLine(r)
	if withMember {
		summary += "  at " + clean(r.Member)
	}
	_, err = fmt.Fprintln(w, identity.Printable(summary))
	return err
}

// recordLine formats a record as one line. It quotes text from callers, which may contain any character.
func recordLine(r *audit.Record) string {
	var b strings.Builder
	fmt.Fprintf(&b, "%s  %-9s %-22s", r.Time.UTC().Format("2006-01-02T15:04:05.000Z"), r.Outcome, r.Action)
	if t, ok := audit.TrafficOf(&r.Event); ok {
		return fmt.Sprintf("%s  %s  reported by %s",
			strings.TrimSpace(b.String()), trafficLine(&t), clean(cmp.Or(r.Who.ID, r.Who.Kind)))
	}
	who, uid := r.Who.Kind, ""
	if r.Who.UID != "" {
		uid = "uid " + r.Who.UID
	}
	for _, x := range []string{r.Who.Role, r.Who.ID, uid, r.Who.Address} {
		if x != "" {
			who += " " + x
		}
	}
	fmt.Fprintf(&b, "  %s", clean(who))
	if len(r.Subjects) > 0 {
		fmt.Fprintf(&b, "  -> %s", clean(strings.Join(r.Subjects, ", ")))
	}
	for _, x := range []struct{ name, value string }{{"entry", r.Entry}, {"serial", r.Serial}} {
		if x.value != "" {
			fmt.Fprintf(&b, "  %s=%s", x.name, clean(x.value))
		}
	}
	for _, d := range r.Details {
		fmt.Fprintf(&b, "  %s=%q", d.Key, d.Value)
	}
	if r.Count > 0 {
		fmt.Fprintf(&b, "  %d times", r.Count)
	}
	if r.Reason != "" {
		fmt.Fprintf(&b, "  %q", r.Reason)
	}
	if r.RequestID != "" {
		fmt.Fprintf(&b, "  [%s]", clean(r.RequestID))
	}
	return b.String()
}

func clean(s string) string {
	if q := fmt.Sprintf("%q", s); q[1:len(q)-1] != s {
		return q
	}
	return s
}
