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
	"google.golang.org/protobuf/types/known/durationpb"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/mesh/callers"
	"countersign.io/countersign/server/mesh/simulate"
)

// trafficTimeout replaces the default of --timeout, because members read a day of their audit logs.
const trafficTimeout = 5 * time.Minute

// trafficFlags select recorded traffic.
type trafficFlags struct {
	from, to string
	since    time.Duration
}

func (f *trafficFlags) add(a *admin, cmd *cobra.Command) {
	a.nameFlags(cmd, &f.from, &f.to, "only traffic whose %s matches this name")
	f.addSince(cmd)
}

func (f *trafficFlags) addSince(cmd *cobra.Command) {
	cmd.Flags().DurationVar(&f.since, "since", 24*time.Hour,
		"how far to look back; the members have 5m to read their logs, unless --timeout is given")
}

// seenTraffic is what all members have on record.
type seenTraffic struct {
	Traffic []identity.Traffic `json:"traffic"`
	Gaps    []string           `json:"gaps,omitempty"`
}

func (a *admin) fetchTraffic(ctx context.Context, cmd *cobra.Command, conn *grpc.ClientConn,
	f trafficFlags) (seenTraffic, error) {
	patient := *a
	patient.timeout = a.timeoutOr(cmd, trafficTimeout)
	ctx, cancel := patient.oneCall(ctx)
	defer cancel()
	seen := seenTraffic{Traffic: []identity.Traffic{}}
	stream, err := adminv1.NewIntentionsClient(conn).ListTraffic(ctx,
		&adminv1.ListTrafficRequest{Since: durationpb.New(f.since), From: f.from, To: f.to})
	for err == nil {
		var part *adminv1.ListTrafficResponse
		if part, err = stream.Recv(); errors.Is(err, io.EOF) {
			return seen, nil
		}
		seen.Gaps = append(seen.Gaps, part.GetGaps()...)
		for _, t := range part.GetTraffic() {
			seen.Traffic = append(seen.Traffic, api.TrafficFromWire(t))
		}
	}
	return seen, err
}

func intentionTraffic(a *admin) *cobra.Command {
	var f trafficFlags
	var denied bool
	cmd := &cobra.Command{
		Use: "traffic", Short: "Show recorded calls between workloads, and whether they were allowed",
		Args: cobra.NoArgs,
		Long: `Summarize the traffic that the proxies have reported. Denials arrive at once, and the rest within two minutes.
A row counts new connections, requests, connections that were still open (once an hour), or connections that were cut.
If a connection is parsed as HTTP, its requests have their own rows.
SHADOW is what a shadow intention would have decided. A * stands for several values that were counted together.
In the mesh, (plaintext) marks a caller without a proxy, and (outside) a destination without one.`,
		Example: `  countersign intention traffic --to spiffe://example.org/db
  countersign intention traffic --denied --since 10m`,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
				seen, err := a.fetchTraffic(ctx, cmd, conn, f)
				if err != nil {
					return err
				}
				seen.Traffic = slices.DeleteFunc(seen.Traffic, func(t identity.Traffic) bool {
					return denied && !t.Denied && !t.ShadowDenied
				})
				slices.SortFunc(seen.Traffic, func(x, y identity.Traffic) int {
					return cmp.Or(cmp.Compare(x.To, y.To), cmp.Compare(x.From, y.From), cmp.Compare(x.Peer, y.Peer),
						cmp.Compare(x.Port, y.Port), cmp.Compare(x.Kind, y.Kind), cmp.Compare(x.Path, y.Path),
						cmp.Compare(x.Method, y.Method), x.Last.Compare(y.Last))
				})
				warn(cmd, seen.Gaps...)
				return a.out.Print(cmd.OutOrStdout(), seen, func() cli.Table { return trafficTable(seen.Traffic) })
			})
		},
	}
	f.add(a, cmd)
	cmd.Flags().BoolVar(&denied, "denied", false, "only calls that were denied, or that a shadow intention or strict "+
		"mode would deny")
	return cmd
}

// fetchSimulated returns the traffic that the flags select, with the needs of its plaintext callers.
func (a *admin) fetchSimulated(ctx context.Context, cmd *cobra.Command, conn *grpc.ClientConn,
	f trafficFlags) (seenTraffic, []callers.Need, error) {
	seen, err := a.fetchTraffic(ctx, cmd, conn, f)
	if err != nil {
		return seen, nil, err
	}
	if f.from != "" {
		seen.Gaps = append(seen.Gaps, "plaintext callers that will need an intention, because --from selects only "+
			"verified callers")
	}
	needs, err := a.fetchNeeds(ctx, conn, &seen)
	return seen, needs, err
}

func simulationTable(r *simulate.Report) cli.Table {
	rows := [][]string{
		cells(fmt.Sprintf("Intentions: %d added, %d replaced, %d deleted", r.Added, r.Replaced, r.Deleted)),
	}
	rows = append(rows, simulationRows(&r.Result)...)
	if len(r.Changes)+len(r.Unknown) == 0 {
		rows = append(rows, nil, cells("No recorded call would be affected."))
	}
	if len(r.Missing) > 0 {
		rows = append(rows, nil, cells("With the file, these plaintext callers have no intention for their next "+
			"connection with mutual TLS."),
			cells("They were recognized only by their addresses. To allow one that should have access:"))
	}
	for _, need := range r.Missing {
		rows = append(rows, cells("  "+need.Command()+"  # "+need.Caller))
	}
	rows = append(rows, nil, cells(fmt.Sprintf("Unchanged connections and requests: %d", r.Unchanged)),
		cells("Not covered:"))
	for _, gap := range r.Gaps {
		rows = append(rows, cells("  - "+gap))
	}
	return cli.Table{Rows: rows}
}
