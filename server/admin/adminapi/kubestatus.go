package adminapi

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"

	adminv1 "countersign.io/countersign/api/admin/v1"
	"countersign.io/countersign/internal/task/probe"
	"countersign.io/countersign/internal/text/shellword"
	"countersign.io/countersign/server/calls/peers"
	"countersign.io/countersign/server/checks"
	"countersign.io/countersign/server/checks/dependencies"
	"countersign.io/countersign/server/checks/finding"
	"countersign.io/countersign/server/checks/place"
)

// This file reports the status of the kube clusters. Each member verifies tokens with its own kubeconfig and reports
// its own problems. The member that an operator asks combines the reports.

// KubeTroubles lists this member's problems with kube clusters. It does not block.
func (s *Service) KubeTroubles() (out []peers.KubeTrouble) {
	for _, st := range s.cfg.Pods.Status() {
		switch {
		case st.Unverified != nil:
			out = append(out, peers.KubeTrouble{
				Cluster: st.Cluster, What: trimKubeError(st.Unverified, st.Cluster), Partly: false,
			})
		case st.JWKSFault != nil:
			out = append(out, peers.KubeTrouble{
				Cluster: st.Cluster, What: trimKubeError(st.JWKSFault, st.Cluster), Partly: true,
			})
		case st.APIFault != nil:
			out = append(out, peers.KubeTrouble{
				Cluster: st.Cluster, What: trimKubeError(st.APIFault, st.Cluster), Partly: true,
			})
		}
	}
	return out
}

// trimKubeError removes the sentinel and the cluster's name from an error, because the surrounding text gives both.
func trimKubeError(err error, cluster string) string {
	return strings.TrimPrefix(checks.Reason(err), fmt.Sprintf("Kubernetes cluster %q: ", cluster))
}

// kubeState is one cluster's status across the members that answered.
type kubeState struct {
	name               string
	problems, warnings map[string][]string // member names, by message
	nowhere            bool                // no member accepts its pods' tokens
}

func (s *Service) kubeStates(infos map[string]peers.MemberInfo) []*kubeState {
	infos = maps.Clone(infos)
	own := infos[s.cfg.MemberID]
	own.Kube = s.KubeTroubles() // not truncated
	infos[s.cfg.MemberID] = own
	var out []*kubeState
	for _, k := range s.cfg.State.KubeClusters() {
		st := &kubeState{name: k.Name, problems: map[string][]string{}, warnings: map[string][]string{}}
		without := 0
		for _, id := range slices.Sorted(maps.Keys(infos)) {
			for _, t := range infos[id].Kube {
				switch {
				case t.Cluster != k.Name:
				case t.Partly:
					st.warnings[t.What] = append(st.warnings[t.What], id)
				default:
					st.problems[t.What] = append(st.problems[t.What], id)
					without++
				}
			}
		}
		st.nowhere = without == len(infos)
		out = append(out, st)
	}
	return out
}

// warningsWithoutProbe returns the warnings of the members that do not report the cluster as a dependency.
func (st *kubeState) warningsWithoutProbe(ctx context.Context) map[string][]string {
	rest := map[string][]string{}
	for what, members := range st.warnings {
		for _, member := range members {
			if dependencies.StateAt(ctx, probe.ID{Kind: probe.KubeCluster, Name: st.name}, member) == "" {
				rest[what] = append(rest[what], member)
			}
		}
	}
	return rest
}

func describeByMember(by map[string][]string) (out []string) {
	for _, what := range slices.Sorted(maps.Keys(by)) {
		out = append(out, strings.Join(by[what], ", ")+": "+what)
	}
	return out
}

// KubeStates asks every member for the status of the registered kube clusters.
func (s *Service) KubeStates(ctx context.Context) ([]*adminv1.KubeClusterStatus, error) {
	all, err := s.cfg.Cluster.Health(ctx)
	if err != nil {
		return nil, fmt.Errorf("asking the members: %w", err)
	}
	issuers := map[string]string{}
	for _, st := range s.cfg.Pods.Status() {
		issuers[st.Cluster] = st.Issuer
	}
	var out []*adminv1.KubeClusterStatus
	for _, st := range s.kubeStates(peers.InfosOf(all)) {
		out = append(out, &adminv1.KubeClusterStatus{
			Name: st.name, Problems: describeByMember(st.problems), Warnings: describeByMember(st.warnings),
			Issuer: issuers[st.name],
		})
	}
	return out, nil
}

// ExamineKubeClusters checks that the members accept the tokens of pods, and that joined clusters work.
func (s *Service) ExamineKubeClusters(ctx context.Context, x *checks.Report) {
	for _, st := range s.kubeStates(x.Infos) {
		where := place.KubeCluster(st.name)
		todo := "fix the cause. " + dependencies.WithoutAPIServer + ". To see the cluster's state, run: " +
			"`countersign kube list`"
		severity := checks.Warning
		if st.nowhere {
			severity = checks.Error
		}
		for _, what := range slices.Sorted(maps.Keys(st.problems)) {
			x.Put(finding.Finding{
				Severity: severity,
				Subject:  where,
				Problem: fmt.Sprintf("the cluster's pods get no new SVIDs from %s: %s",
					strings.Join(st.problems[what], ", "), what),
				Remedy: todo,
			})
		}
		for _, what := range describeByMember(st.warningsWithoutProbe(ctx)) {
			x.Put(finding.Finding{
				Severity: checks.Warning,
				Subject:  where,
				Problem:  what,
				Remedy:   todo,
				Cause:    finding.EffectOf(where.String()),
			})
		}
	}
	findings := s.assessJoined(ctx)
	for _, name := range slices.Sorted(maps.Keys(findings)) {
		for _, f := range findings[name] {
			x.Put(f.Finding)
		}
	}
	s.examineTerminating(x)
}

// examineTerminating names the pods that cannot outlast their last token: the kubelet gives a terminating pod no other.
func (s *Service) examineTerminating(x *checks.Report) {
	for _, info := range x.Infos {
		if info.Sidecars {
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  place.General("pods with a sidecar"),
				Problem: "these pods use no node agent, so a terminating pod gets no SVID after its last token has " +
					"expired",
				Remedy: "if such a pod takes minutes to stop, give it the CSI volume instead, or a token whose " +
					"expirationSeconds is five times its grace period",
			})
			break
		}
	}
	for _, k := range s.cfg.State.KubeClusters() {
		if k.Kubeconfig == "" {
			x.Put(finding.Finding{
				Severity: checks.Notice,
				Subject:  place.KubeCluster(k.Name),
				Problem: "the members do not watch this cluster's pods, so a terminating pod gets no SVID after its " +
					"last token has expired",
				Remedy: "if pods take minutes to stop, join the cluster: `countersign kube join " +
					shellword.Quote(k.Name) + " --replace`",
			})
		}
	}
}
