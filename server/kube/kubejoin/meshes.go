package kubejoin

// MeshClusters returns the joined clusters whose chart had the mesh turned on at this member's last Assess.
func (s *Service) MeshClusters() []string {
	if names := s.meshes.Load(); names != nil {
		return *names
	}
	return nil
}
