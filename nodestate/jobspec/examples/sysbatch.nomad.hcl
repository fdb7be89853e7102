job "cleanup" {
  datacenters = ["*"]
  type        = "sysbatch"

  group "cleanup" {
    task "prune" {
      driver = "raw_exec"

      config {
        command = "python3"
        args    = ["-c", "import shutil; print(shutil.disk_usage('.'))"]
      }

      resources {
        cpu    = 50 # MHz
        memory = 64 # MB
      }
    }
  }
}
