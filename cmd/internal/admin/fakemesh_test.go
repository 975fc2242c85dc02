package admin

import (
	"context"
	"time"

	"google.golang.org/grpc"

	"countersign.io/countersign/api"
	adminv1 "countersign.io/countersign/api/admin/v1"
	meshv1 "countersign.io/countersign/api/mesh/v1"
	"countersign.io/countersign/mesh"
	"countersign.io/countersign/mesh/intention"
)

// fakeMesh has two namespaces, and a denied call from one to the other. A second cluster cannot be listed.
type fakeMesh struct {
	adminv1.UnimplementedMeshServer
	adminv1.UnimplementedIntentionsServer
}

func (fakeMesh) ListMesh(r *adminv1.ListMeshRequest, s grpc.ServerStreamingServer[adminv1.ListMeshResponse]) error {
	for _, name := range []string{"shop", "lab"} {
		if r.Namespace != "" && r.Namespace != name {
			continue
		}
		app := &adminv1.MeshWorkload{Name: "app", Ids: []string{"spiffe://example.org/" + name}, Pods: 1}
		if err := s.Send(&adminv1.ListMeshResponse{Namespace: &adminv1.MeshNamespace{
			Cluster: "prod", Name: name, Label: mesh.Permissive, Workloads: []*adminv1.MeshWorkload{app},
			Egress: &adminv1.MeshEgress{},
		}}); err != nil {
			return err
		}
	}
	return s.Send(&adminv1.ListMeshResponse{Gaps: []string{`kube cluster "edge" is missing`}})
}

func (fakeMesh) ListTraffic(_ *adminv1.ListTrafficRequest,
	s grpc.ServerStreamingServer[adminv1.ListTrafficResponse]) error {
	at := api.TimeToWire(time.Now().Add(-time.Hour))
	return s.Send(&adminv1.ListTrafficResponse{Traffic: []*meshv1.Traffic{{
		Kind: "connection", From: "spiffe://example.org/lab", To: "spiffe://example.org/shop", Port: 80, Count: 1,
		Denied: true, Reason: intention.ReasonNoRule, First: at, Last: at,
	}}})
}

func (fakeMesh) ListIntentions(context.Context,
	*adminv1.ListIntentionsRequest) (*adminv1.ListIntentionsResponse, error) {
	return &adminv1.ListIntentionsResponse{}, nil
}
