job "cleanup" {
  datacenters = ["*"]
  type        = "sysbatch"

  group "cleanup" {
    task "prune" {
      driver = "exec"

      config {
        command = "/usr/bin/prune-caches"
      }

      resources {
        cpu    = 50 # MHz
        memory = 64 # MB
      }
    }
  }
}
