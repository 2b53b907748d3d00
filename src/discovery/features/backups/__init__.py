"""Scheduled backups of a server. `schedule.BackupSchedule` is the interface."""
