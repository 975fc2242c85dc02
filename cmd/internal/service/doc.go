// Package service lets a command that root runs see the files of a member or an agent as that service does: as its
// user, and within the limits of its systemd unit.
package service
