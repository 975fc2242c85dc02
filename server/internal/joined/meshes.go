package joined

import "context"

// MeshClusters returns the joined clusters whose chart had the mesh turned on at this member's last Assess.
func (s *Service) MeshClusters() []string {
	if names := s.meshes.Load(); names != nil {
		return *names
	}
	return nil
}

type meshesKey struct{}

// WithMeshes passes the result of MeshClusters to the check of package directory, whose released Config lacks it.
func WithMeshes(ctx context.Context, clusters []string) context.Context {
	return context.WithValue(ctx, meshesKey{}, clusters)
}

// Meshes returns the clusters of WithMeshes.
func Meshes(ctx context.Context) []string {
	clusters, _ := ctx.Value(meshesKey{}).([]string)
	return clusters
}
