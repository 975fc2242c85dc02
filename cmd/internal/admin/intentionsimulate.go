package admin

import (
	"context"
	"os"
	"slices"

	"github.com/spf13/cobra"
	"google.golang.org/grpc"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/cmd/internal/cli"
	"countersign.io/countersign/identity"
	"countersign.io/countersign/internal/text/prose"
	"countersign.io/countersign/mesh/rulefile"
	"countersign.io/countersign/server/change/manifest"
	"countersign.io/countersign/server/mesh/simulate"
)

// simulation holds the flags of intention simulate.
type simulation struct {
	*admin
	traffic    trafficFlags
	paths      []string
	replaceAll bool
	scope      string
	options    *adminv1.ApplyOptions
}

func intentionSimulate(a *admin) *cobra.Command {
	s := &simulation{admin: a, options: &adminv1.ApplyOptions{Untried: true}}
	cmd := &cobra.Command{
		Use: "simulate", Short: "Show how the intentions in files would affect the recorded traffic",
		Args: cobra.NoArgs,
		Long: `Evaluate the recorded traffic against the intentions, with and without the changes in the files.
Print the decisions that differ, and those that the records have too little detail for. This command changes nothing.

It takes the files and directories of "countersign apply", with the same --owner and --prune, and simulates their
intentions. It also takes one file for "countersign intention create -f":

` + ruleFileHelp,
		Example: `  countersign intention simulate -f change.yaml
  countersign intention simulate -f conf/ --owner git --prune --since 168h
  countersign intention simulate -f all.yaml --replace-all`,
		RunE: func(cmd *cobra.Command, _ []string) error { return s.run(cmd) },
	}
	s.traffic.add(a, cmd)
	f := cmd.Flags()
	f.StringArrayVarP(&s.paths, "file", "f", nil,
		"a file of intentions, the files or directories of apply, or - for standard input (repeatable)")
	f.BoolVar(&s.replaceAll, "replace-all", false, "treat intentions that are not in the files as deleted")
	f.StringVar(&s.options.Owner, "owner", "", "as for apply: the owner of the records")
	f.BoolVar(&s.options.Prune, "prune", false, "as for apply: delete the records of --owner that are not in the files")
	f.StringVar(&s.scope, "scope", "", "as for apply: change and prune only the records of this scope")
	f.StringVar(&s.options.TakeFrom, "take-from", "", "as for apply: transfer records from this owner to --owner")
	f.BoolVar(&s.options.AllowEmpty, "allow-empty", false, "as for apply: accept an empty file, or no records at all")
	return cmd
}

// run simulates what apply would do, unless intention create -f could take the same arguments.
func (s *simulation) run(cmd *cobra.Command) error {
	flagsOfApply := []string{"owner", "prune", "scope", "take-from", "allow-empty"}
	if len(s.paths) != 1 || isDirectory(s.paths[0]) || slices.ContainsFunc(flagsOfApply, cmd.Flags().Changed) {
		in, err := readFiles(cmd, s.paths, s.options.AllowEmpty)
		if err != nil {
			return err
		}
		return s.runAsApply(cmd, in)
	}

	name := nameOfInput(s.paths[0])
	data, err := readRuleFile(cmd, s.paths[0])
	if err != nil {
		return err
	}
	if manifest.HasOtherKinds(data) {
		in := &manifest.Input{}
		in.Read(name, data)
		return s.runAsApply(cmd, in)
	}

	return s.planRuleFile(cmd, name, data, s.replaceAll,
		func(ctx context.Context, conn *grpc.ClientConn, p rulePlan) error {
			if slices.ContainsFunc(p.steps, func(step rulefile.Step) bool { return step.Place == "" }) {
				warn(cmd, "\"intention create -f\" keeps intentions that are not in the file. To get the simulated "+
					"result, list them under \"delete\" in the file")
			}
			return s.print(ctx, cmd, conn, p)
		})
}

// isDirectory leaves any error to whoever reads the path.
func isDirectory(path string) bool {
	info, err := os.Stat(path)
	return path != "-" && err == nil && info.IsDir()
}

// runAsApply has a member work out the changes, because only it knows how apply matches and prunes records.
func (s *simulation) runAsApply(cmd *cobra.Command, in *manifest.Input) error {
	if len(in.Faults.Lines) > 0 {
		return s.reportFaults(cmd, in.Faults.Lines, identity.ErrInvalid)
	}
	if err := limitToScope(s.options, s.scope); err != nil {
		return err
	}
	s.options.Unlisted = s.replaceAll
	diff, err := s.sendManifests(cmd, in.Records, s.options, true)
	if len(diff.GetFaults()) > 0 {
		return s.reportFaults(cmd, diff.Faults, err)
	} else if err != nil {
		return err
	}

	return s.connectForMany(cmd, func(ctx context.Context, conn *grpc.ClientConn) error {
		td, err := s.askTrustDomain(ctx, conn)
		if err != nil {
			return err
		}
		current, err := s.listIntentions(ctx, conn, &adminv1.ListIntentionsRequest{})
		if err != nil {
			return err
		}
		steps, others, err := simulate.StepsOfDiff(td, current, in.Records, diff)
		if err != nil {
			return err
		}

		var gaps []string
		if others > 0 {
			gaps = append(gaps, prose.Count(others, "change", "changes")+" of other records, such as entries. "+
				"\"countersign diff\" shows what they would cut")
		}
		return s.print(ctx, cmd, conn, rulePlan{current: current, steps: steps}, gaps...)
	})
}

func (s *simulation) print(ctx context.Context, cmd *cobra.Command, conn *grpc.ClientConn, p rulePlan,
	gaps ...string) error {
	seen, needs, err := s.fetchSimulated(ctx, cmd, conn, s.traffic)
	if err != nil {
		return err
	}
	report, err := simulate.Plan(ctx, p.current, p.steps, seen.Traffic, needs, append(gaps, seen.Gaps...))
	if err != nil {
		return err
	}
	return s.out.Print(cmd.OutOrStdout(), report, func() cli.Table { return simulationTable(&report) })
}
